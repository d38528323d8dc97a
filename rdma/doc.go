// Package rdma defines the interface to kvd's transports for READs: a node exposes memory, and
// clients fetch it with READ operations. The package does not interpret the bytes.
//
// This package is not public: it may change in any release.
//
// # Roles
//
// A [Target] is the server side of a [Provider]. It has one [Domain] (protection domain) per
// namespace. A connection can read only the regions registered in its domain and can never write.
//
// An [Initiator] is the client side. To connect, the two sides exchange an opaque offer and answer
// over an authorized channel, which in kvd is gRPC:
//
//	dial, _ := initiator.Prepare(ctx)                             // client
//	answer, endpoint, _ := domain.Accept(ctx, peer, dial.Offer()) // server
//	conn, _ := dial.Connect(ctx, answer)                          // client
//
// [Connect] performs the client's steps. The server revokes the connection by closing the [Endpoint].
//
// # Buffer ownership
//
// Conn.Post queues a [Batch] of READs without waiting for the network. Until the batch completes,
// the provider owns it and every Dst in it, and the caller must not access them. A posted batch
// always completes, even without a waiter. Canceling a context ends the wait, but does not cancel
// the READs or release the buffers. Conn.Close completes all outstanding batches before it returns.
//
// [Batch.Wait] may poll the completion queue or read the socket on the calling goroutine, which
// saves a single caller a goroutine switch.
//
// # READ guarantees
//
// The READs of a batch execute at the target after Post is called, in any order that Read.Fence
// allows. Each 8-byte word is read atomically if the READ's offset and length are multiples of 8
// and it does not cross a 64-byte boundary. Any other READ may be torn, which callers must detect
// with a checksum.
package rdma
