// Package client is the Go SDK of kvd, a replicated key-value store and a cache of buckets.
//
//	c, err := client.Dial(ctx, client.Config{Endpoints: []string{"127.0.0.1:7400"}})
//	...
//	defer c.Close()
//	version, err := c.Put(ctx, []byte("greeting"), []byte("hello"))
//	item, err := c.Get(ctx, []byte("greeting"))
//	fmt.Printf("%s\n", item.Value)
//
// A [Client] accesses the keys of one namespace. A namespace either stores its values in the cluster, as
// "default" does, or caches a bucket or directory, which is its origin. To use one of the second kind, set
// Config.Namespace to a URL such as s3://bucket/prefix. To take a cluster's endpoints and credentials from
// environment variables, call [FromEnv] before [Dial].
//
// The cluster hashes keys into shards, each of which is a Raft group with a leader. Clients read values straight
// from the nodes' memory where they can, and write over gRPC.
//
// This package is public, as are those below it.
//
// # Keys and values
//
// [Client.Put], [Client.Get], [Client.Delete] and [Client.Stat] take one key. Each write gives its key a new
// version, and an absent key has version zero. [IfVersion] makes a write conditional, and [TTL] lets its value
// expire. There are no transactions, so keep what must change together in one value.
//
// [Client.List] scans a prefix, or the range between [StartAt] and [EndBefore], and [Client.DeletePrefix]
// removes a prefix. [Client.FS] shows the keys as an [io/fs.FS].
//
// [Client.PutMany], [Client.GetMany] and [Client.DeleteMany] take a batch. GetMany and
// [Client.GetInto] can fill the caller's buffer, which [Client.RegisterMemory] opens to an RDMA device.
//
// # Coordinating processes
//
// [Client.Wait] waits for a key to change, [Client.Add] counts, and [Client.Lock] elects one holder. The
// [Lock] has a fencing token, and tells its holder when it may be lost.
//
//	lock, err := c.Lock(ctx, []byte("leader"))
//	...
//	defer lock.Unlock(ctx)
//
// # Large values
//
// [Client.Open] and [Client.Create] stream a value of any size, and [Client.GetRanges] reads parts of
// many. [Client.Copy], [Client.Rename] and [Client.Append] do not transfer the existing bytes.
//
// # Reading a dataset
//
// A revision is an immutable listing of a URL. [Client.At] makes or finds one, and returns a Client that reads
// only that. [Client.Tag] names a revision, [Client.Listing] numbers its files, and [Client.Diff] compares it
// with another. [Client.Warm], [Client.Prefetch] and [Client.Release] control what is cached.
//
// # Saving to a bucket
//
// With Config.Writable, a write or delete under a URL returns once it is on the disks of two nodes, if the
// cluster has two. It is dirty until the cluster has repeated it in the origin. [Client.Flush] waits for that, and
// [Client.Backlog] says what is left. Keys must be relative paths.
//
// At the namespace's dirty limit, writes wait for the origin and then fail with [ErrExhausted]. The Client logs
// a warning once a minute while its writes wait or uploads are blocked.
//
// A change takes effect in the origin only after all that were acknowledged before it began, except for appends.
// That holds between writers if the URL of one contains that of the other, so open one that has all of a job's
// checkpoints, and no other job's. A new value above 1 MiB begins when its [Writer] is created, so create a
// completion marker of that size last.
//
// A change replaces whatever the origin has, unless it has a condition, appends, or has waited for more than ten
// minutes. Nor does it replace an object that kvd has written without this cluster, unless that is known to be
// older.
//
// # Without a cluster
//
// A program that imports [github.com/kvd-io/kvd/client/local] can also read and save under a URL without any
// endpoints. Other programs link no library of a cloud provider.
//
// # Testing
//
// Package [github.com/kvd-io/kvd/client/kvdtest] runs a cluster inside a test:
//
//	cluster := kvdtest.NewCluster()
//	defer cluster.Close()
//	c := cluster.Client()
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
// Only the context limits how long [Client.Wait], [Client.Lock] and [Client.Flush] wait, and how long a read
// waits for an origin.
//
// # Errors
//
// Use [errors.Is] to compare errors with this package's Err variables, and [Retryable] to decide
// whether to repeat a call. Errors also match those of [io/fs] that mean the same: ErrNotExist, ErrExist,
// ErrPermission, ErrInvalid and ErrClosed.
//
// A call that runs out of time also matches [context.DeadlineExceeded], and one that is canceled matches
// [context.Canceled]. Such a write may have been applied if it also matches ErrOutcomeUnknown or
// [ErrSourceRemains].
//
// # Other packages
//
// [github.com/kvd-io/kvd/client/clientprom] exports a Client's counters to Prometheus.
// To administer a cluster from a program, run "kvctl -o json".
package client
