// Package client is the Go SDK of kvd, a replicated key-value store and a cache of buckets.
//
//	c, err := client.Dial(ctx, client.Config{Endpoints: []string{"127.0.0.1:7400"}})
//	...
//	defer c.Close()
//	version, err := c.Put(ctx, []byte("greeting"), []byte("hello"))
//	item, err := c.Get(ctx, []byte("greeting"))
//	fmt.Printf("%s\n", item.Value)
//
// A [Client] accesses the keys of one namespace. Some namespaces, such as "default", store their
// values in the cluster. Others cache a bucket or a directory, which is called the namespace's
// origin. To read a bucket through the cache, set Config.Namespace to a URL such as
// s3://bucket/prefix. To take a cluster's endpoints and credentials from environment variables,
// call [FromEnv] before [Dial].
//
// The cluster hashes keys into shards, and each shard is a Raft group with a leader. Clients read
// values directly from the nodes' memory where they can, and write over gRPC.
//
// This package is public, and so are the packages below it.
//
// # Keys and values
//
// [Client.Put], [Client.Get], [Client.Delete] and [Client.Stat] take one key. Each write gives its
// key a new version, and an absent key has version zero. [IfVersion] makes a write conditional, and
// [TTL] makes a value expire. There are no transactions, so keep data that must change together in
// one value. For example, store a checkpoint's step and its path in one JSON document instead of
// under two keys.
//
// [Client.List] scans a prefix, or the range between [StartAt] and [EndBefore].
// [Client.UploadPrefix], [Client.CopyPrefix], [Client.RenamePrefix] and [Client.DeletePrefix] change
// whole directories. [Client.FS] presents the keys as an [io/fs.FS].
//
// [Client.PutMany], [Client.GetMany] and [Client.DeleteMany] take a batch of keys. GetMany and
// [Client.GetInto] can store values in the caller's buffer, and [Client.RegisterMemory] lets an
// RDMA device write to such a buffer directly.
//
// # Coordinating processes
//
// [Client.Wait] waits for a key to change, [Client.Add] increments a counter, and [Client.Lock]
// takes an exclusive lock. A [Lock] has a fencing token, and notifies its holder when the lock may
// have been lost.
//
//	lock, err := c.Lock(ctx, []byte("leader"))
//	...
//	defer lock.Unlock(ctx)
//
// # Large values
//
// [Client.Open] and [Client.Create] stream a value of up to 5 TiB, and [Client.GetRanges] reads
// parts of many values at once. [Client.Copy], [Client.Rename] and [Client.Append] do not transfer
// the bytes that are already stored.
//
// # Reading a dataset
//
// A revision is an immutable listing of the objects under a URL. [Client.At] creates or finds a
// revision, and returns a view, which is a Client that reads only that revision. [Client.Tag] names
// a revision, [Client.Listing] numbers its objects, and [Client.Diff] compares two revisions.
// [Client.Warm], [Client.Prefetch] and [Client.Release] control which data is cached.
//
// # Saving to a bucket
//
// With Config.Writable, a Client can write and delete keys under its URL. The keys must be relative
// paths, such as "step-100/model.pt". A write or a delete is called a change. The call returns once
// the change is on the disks of two nodes, if the cluster has two nodes. The cluster then uploads
// the change to the origin in the background, and until then the change is called dirty.
// [Client.Close] waits for the Client's own uploads, so check its error. [Client.Flush] waits for
// the uploads at any time, and [Client.Backlog] reports the changes that are still dirty.
//
// Each namespace has a dirty limit. Once the dirty bytes reach this limit, new writes wait for the
// uploads to catch up, and fail with [ErrExhausted] if they time out. The Client logs a warning
// once a minute while its writes are waiting or uploads are blocked.
//
// Changes reach the origin in order. A change takes effect there only after all changes that were
// acknowledged before it began, except for appends. For example, if a job puts "step-100/model.pt"
// and then the completion marker "step-100/done", the origin gets the model before the marker. The
// write of a new value above 1 MiB begins when its [Writer] is created, not when the Writer is
// closed. If a completion marker is that large, create its Writer only after the other writes have
// returned.
//
// The order also holds between two writers if the URL of one contains the URL of the other. For
// example, a writer of s3://b/runs is ordered with a writer of s3://b/runs/a, but the writers of
// s3://b/runs/a and s3://b/runs/b do not wait for each other. A job should therefore open a URL
// that contains all of its own checkpoints, and no checkpoints of another job.
//
// An upload normally replaces whatever object the origin has. There are two exceptions:
//
//   - If the change has a condition, is an append, or has waited for more than ten minutes, the
//     upload does not replace an object that another program has changed.
//   - The upload does not replace an object that kvd has written without this cluster, unless kvd
//     knows that the object is older than the change. For example, kvd writes without the cluster
//     when it runs in a shell that lacks KVD_ENDPOINTS.
//
// # Without a cluster
//
// A program that imports [github.com/kvd-io/kvd/client/local] can also read and save under a URL
// without any endpoints. A program that does not import that package links no library of a cloud
// provider.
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
// Reads are linearizable by default. For example, once a Put has returned, a Get by any client
// returns that value or a newer one. See [Consistency] for the details, and for a cheaper, weaker
// option.
//
// A write is applied at most once, even if the Client retries it internally. If the Client cannot
// determine the result of a write before the deadline, the write fails with [ErrOutcomeUnknown].
//
// A call ends at its context's deadline or, if the context has no deadline, after
// Config.CallTimeout. The exceptions include:
//
//   - For large values, which [Client.Create] and [Client.Open] stream, timeouts apply to each
//     chunk instead of the whole value.
//   - On a congested link, a large transfer may take longer than CallTimeout as long as its node is
//     still responding.
//   - CallTimeout does not apply to [Client.Wait], [Client.Lock] and [Client.Flush], or to a read
//     that is waiting for an origin. Only the context limits these waits.
//   - [Client.Close] waits for uploads as long as they make progress.
//
// # Errors
//
// Use [errors.Is] to compare errors with this package's Err variables, and [Retryable] to decide
// whether to repeat a call. Errors also match the errors of [io/fs] that have the same meaning:
// ErrNotExist, ErrExist, ErrPermission, ErrInvalid and ErrClosed.
//
// The error of a call that times out also matches [context.DeadlineExceeded], and the error of a
// canceled call matches [context.Canceled]. A write that timed out or was canceled may have been
// applied if its error also matches ErrOutcomeUnknown or [ErrSourceRemains].
//
// # Other packages
//
// [github.com/kvd-io/kvd/client/clientprom] exports a Client's counters to Prometheus. To
// administer a cluster from a program, run "kvctl -o json".
package client
