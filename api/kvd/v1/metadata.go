package kvdv1

// ClusterIDHeader is the gRPC metadata key that binds an RPC or stream to a cluster. A node of any
// other cluster rejects the request with REASON_WRONG_CLUSTER before acting on it.
const ClusterIDHeader = "kvd-cluster-id"

// RequesterHeader is the gRPC metadata key that names the program whose credentials the local cache uses for a
// request. Other nodes ignore it.
const RequesterHeader = "kvd-requester"

// ClientSecretHeader is the gRPC metadata key of a random value that a client sends with its token. It
// grants nothing, but lets the client continue its writes after the token has been replaced.
const ClientSecretHeader = "kvd-client-secret"
