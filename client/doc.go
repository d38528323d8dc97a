// Package client is the Go SDK of kvd.
//
//	c, err := client.Dial(ctx, client.Config{Endpoints: []string{"127.0.0.1:7400"}})
//	...
//	defer c.Close()
//	version, err := c.Put(ctx, []byte("greeting"), []byte("hello"))
//	v, err := c.Get(ctx, []byte("greeting"))
//
// A [Client] accesses the keys of one namespace of the store or, if Config.Namespace is a URL, the
// files under that URL. It reads values straight from the nodes' memory, and writes over gRPC.
// [Dial] reads no environment variables; [FromEnv] does.
//
// This package is public, as are its subpackages admin and clientprom, and
// [github.com/kvd-io/kvd/api/kvd], which documents [Config], the results of calls and the errors.
//
// # Keys and values
//
// [Client.Put], [Client.Get], [Client.Delete] and [Client.Stat] take one key, and [Client.List] a
// prefix. Each write gives its key a new version, and an absent key has version zero. [IfVersion] makes
// a write conditional, and [TTL] lets its value expire.
//
// [Client.PutMany], [Client.GetMany] and [Client.DeleteMany] take a batch. GetMany and
// [Client.GetInto] can fill the caller's buffer, which [Client.RegisterMemory] opens to an RDMA device.
//
// # Coordinating processes
//
// [Client.Wait] waits for a key to change, [Client.Add] counts, and [Client.Lock] elects one holder. The
// [Lock] has a fencing token, and tells its holder when it may be lost.
//
// # Large values
//
// [Client.Open] and [Client.Create] stream a value of any size, and [Client.GetRanges] reads parts of
// many. [Client.Copy], [Client.Rename] and [Client.Append] do not transfer the existing bytes.
// [Client.CreateMultipart] lets several processes write one value.
//
// # Reading a dataset
//
// The bucket or directory behind a URL is its origin, and a revision is an immutable listing of the
// URL. [Client.Listing] makes a revision, [Client.Tag] names it, and [Client.At] and [Client.AtFile]
// read it. [Client.Listing] numbers its files, and [Client.Diff] compares it with another.
// [Client.Warm], [Client.Prefetch] and [Client.Release] control what is cached.
//
// # Saving to a bucket
//
// With Config.Writable, writes under a URL return once two nodes have them, and reach the origin later.
// [Client.Flush] waits for that, and [Client.Backlog] says what is left.
//
// # Guarantees
//
// Reads are linearizable by default. See [Consistency] for a cheaper, weaker option.
//
// A write is applied at most once, even if the client retries it. If its result cannot be
// determined before the deadline, it fails with [ErrOutcomeUnknown].
//
// A call is bounded by its context's deadline or, if there is none, by Config.CallTimeout. For
// large values, which [Client.Create] and [Client.Open] stream, timeouts apply to each chunk. On a
// congested link, a large transfer may outlast CallTimeout while its node shows signs of life.
// Only the context limits how long [Client.Wait], [Client.Lock] and [Client.Flush] wait.
//
// # Errors
//
// Use [errors.Is] to compare errors with this package's Err variables, and [Retryable] to decide
// whether to repeat a call.
//
// # Other packages
//
// [github.com/kvd-io/kvd/client/admin] administers a cluster, and
// [github.com/kvd-io/kvd/client/clientprom] exports [Client.Stats].
package client
