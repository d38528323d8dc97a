// Package client is the Go client for kvd's data API. For cluster administration, see
// [github.com/kvd-io/kvd/client/admin], and for diagnostics [github.com/kvd-io/kvd/client/diag].
//
// A [Client] accesses one namespace of one cluster. It reads values directly from server memory
// with one-sided READs and confirms them against a Raft quorum. It uses gRPC for writes, listings
// and reads that cannot be completed one-sided.
//
//	c, err := client.Dial(ctx, client.Config{Endpoints: []string{"127.0.0.1:7400"}})
//	...
//	defer c.Close()
//	version, err := c.Put(ctx, []byte("greeting"), []byte("hello"))
//	v, err := c.Get(ctx, []byte("greeting"))
//
// # Reading
//
//   - [Client.Get] returns one value in new memory.
//   - [Client.GetInto] stores it in the caller's buffer and allocates nothing.
//   - [Client.GetMany] reads a batch of keys or of listed items, optionally into one buffer.
//   - [Client.Open] streams a value of any size, or reads parts of it.
//
// # Guarantees
//
// Reads are linearizable by default. See [Consistency] for a cheaper, weaker option.
//
// A write is applied at most once, even if the client retries it. If its result cannot be
// determined before the deadline, it fails with [ErrOutcomeUnknown].
//
// Every call is bounded by its context's deadline or, if there is none, by Config.CallTimeout. For
// large values, which [Client.Create] and [Client.Open] stream, timeouts apply to each chunk. On a
// congested link, a large transfer may outlast CallTimeout while its node shows signs of life.
//
// # Errors
//
// Use [errors.Is] to compare errors with this package's Err variables, and [Retryable] to decide
// whether to repeat a call.
package client
