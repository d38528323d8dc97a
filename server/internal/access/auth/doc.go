// Package auth authenticates clients and nodes, and decides what they may do.
//
// An [Authenticator] turns the credentials of an RPC into a [Principal]. Components take the
// Principal as an explicit argument and authorize it themselves, so the same rules apply to callers
// that do not go through gRPC.
//
// # Clients
//
// A client presents a bearer token, which consists of an ID and a random 256-bit secret. The meta
// group (the Raft group for cluster metadata) stores each token's ID, grants and expiry, and the
// SHA-256 hash of its secret. Whoever creates a token generates the ID and secret and sends only
// the hash, which makes the creation safe to retry. The root token comes from a file on each node
// instead, so it works before the cluster exists. A client may also present the signed token of a
// Kubernetes service account. An [Issuer] verifies the signature, and the meta group stores only
// the account's grants.
//
// Every node checks tokens against its own replica or mirror of the meta group, so no request that
// it allows waits for a quorum. The steps, in [Authenticator.Client], are:
//
//  1. Reject a token that arrived in plaintext from another host, unless the operator allows that.
//  2. Check that the node may still rely on its tokens ([Trust.Check]).
//  3. Find the token, and compare the hash of its secret.
//
// A token that the node does not find may have just been created, and the node cannot tell by
// itself: a follower that has not received an entry yet sees no sign of it. The node therefore
// catches up with the leader and looks again before it denies the request ([Authenticator.Recheck]).
// If it cannot, it returns an error that the client retries on another node.
//
// A service account may have a grant that the node has not received, so the node also tries to catch
// up before it denies one of its requests ([Authenticator.RecheckDenial]). If it cannot, the denial
// stands, since a job would otherwise wait for a quorum to learn that it lacks a right.
//
// A stream outlives these checks, so [Authenticator.Watch] cancels it when its token is revoked or
// expires. That also ends the client's sessions, and with them its access to the node's memory.
//
// # Without a quorum
//
// A node that cannot reach the meta group's leader misses revocations. Refusing all tokens then
// would stop every job whenever a few servers fail, and accepting them forever would make
// revocation meaningless. A node therefore accepts its tokens for 24 hours after it last knew them
// to be current.
//
// For example, two of three servers fail at noon. Jobs keep reading through the remaining nodes,
// and new jobs can start with existing tokens. A node that restarts in the evening reads the time
// of its last confirmation from its disk. At noon on the next day, each node ends the sessions of
// all tokens but the root token, and refuses them until the quorum is back. A cluster that a
// successor has replaced (see package state) does the same even with a quorum, because tokens are
// now revoked in the successor.
//
// # Nodes
//
// With TLS, a node presents a certificate that the peer CA has signed. The certificate must also be
// valid for a member's host or the configured server name, because the same CA may sign the
// certificates of clients. Without TLS, a node presents a proof derived from a shared secret.
//
// A node's connections carry its credentials, and a node may call every method. A node that
// forwards a client's request therefore authorizes that client itself.
//
// # Invariants
//
//   - The zero Principal has no rights, so a path that forgets to authenticate is denied.
//   - A node denies an unknown token only if its tokens are current, because clients do not retry a
//     denial, and a new token reaches some nodes later than others.
//   - A restart does not extend the 24 hours, or restarting a node would keep a revoked token
//     usable.
//   - An unknown ID and a wrong secret get the same error after the same comparison, so that a
//     caller cannot probe for IDs.
//
// # Rejected alternatives
//
// Signed tokens without server state need no replication, but cannot be revoked. Short-lived ones
// would need a login, which a training job cannot perform. A list of the methods that nodes may
// call would protect nothing, because a node that can send Raft messages can change anything.
package auth
