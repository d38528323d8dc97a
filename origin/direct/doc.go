// Package direct reads and writes an origin for a client that has no cluster.
//
// Without a cluster, a client changes the origin itself. Nothing records a change for later, so a
// call returns only when the origin has it, has refused it, or has made no progress for a timeout.
//
// Each change inspects its key, and then becomes visible through one request. That is conditional on
// the version that it replaces even if the caller has set no condition, so a request that the network
// delivers late cannot replace another version. If the request fails in a way that leaves open whether
// it took effect, the client inspects the key again, and finds
//
//   - the change's own result, so it has succeeded;
//   - the object to be replaced, so the request is repeated, and only one of the two can take effect;
//   - anything else, which may have replaced the result. The request is repeated for that version, as
//     the AWS SDKs would repeat it. The call has not returned, so either write may be the last.
//
// A change with Write.AtMostOnce, such as an append, must not be repeated in the third case, and a
// conflict would make its caller start over. It fails with ErrUncertain. For such a change, a key that is
// absent both times proves nothing either, because the result may have been deleted. Its creation is
// repeated only if the store has responded with an error of its own, or if it completes an upload that
// cannot be completed twice. Stores ask clients to retry their errors, but do not promise that those had
// no effect. Only such an error, followed by a deletion, can make it apply twice.
//
// No condition keeps a late creation from undoing the caller's next delete, and many stores ignore the
// condition of a delete. So if a request was repeated because it had stalled, the call returns only when
// the AWS SDKs would have given up on the first.
//
// S3 refuses to complete an upload under any condition if another writer has changed the key since the
// upload began. A Stream then begins another if it can still produce the parts, and otherwise fails with
// ErrOvertaken. Dropping the condition instead would let a late completion replace a newer object.
//
// That error can only affect a streamed write of more than 16 MiB: a file that Python or Go has
// opened, "kvctl put" from a pipe, "kvctl load" from a tar archive, or a mount's file whose sent
// parts have not been kept.
//
// Python reports ErrOvertaken as OriginConflictError, because callers would conclude from
// ConflictError that their own condition has failed.
//
// Before its first change with a condition of the caller's, a client tests that kind of condition
// on a hidden object, and fails the write if the store ignores it. Otherwise it only warns, namely
// if the store rejects a condition, or ignores that of a delete or a large append.
//
// A role that may only write cannot inspect a key. Its requests have no condition, like those of the AWS
// SDKs, and a change whose caller has set one is denied.
//
// A writer asks the origin for each lookup and listing, and starts the local cache only to read.
// Listings have no metadata, so only the writing process remembers a modification time that a
// program has set.
//
// # Rejected alternatives
//
// If every change were applied at most once, a save would fail whenever the request for a new file
// was lost. A multipart upload could be repeated safely, but some services ignore its condition.
//
// Skipping the inspection in general was rejected. Without a condition, a late request could undo
// an acknowledged write. If the client assumed that every key is new, it could not tell an older
// object from a newer one after a failure.
//
// A mount keeps the parts that it has sent, up to --rewrite-size, so that a program can go back into
// them. The other ways to allow that each have a flaw. Keeping all parts would slow checkpoints to the
// speed of the local disk. Reading them from the page cache fails once it has dropped them.
// Completing the upload would publish half a file. If a part were replaced, a late request could
// restore the old one.
//
// Streaming every file to a temporary object would make each checkpoint wait for a copy, and cost
// double in a versioned bucket. Reconsider this if buckets come to return unfinished parts, or to
// complete an upload under another key.
//
// A version that included the write ID would tell two writes of the same bytes apart, but S3
// neither lists metadata nor has a condition on it.
//
// After another host has changed a large log, a mount's open descriptors of that log can only
// append. Comparing the whole log would download it each time, and failing the writer would let
// tail -f stop a job. Reconsider this if buckets come to support appends.
//
// This package is not public: it may change in any release.
package direct
