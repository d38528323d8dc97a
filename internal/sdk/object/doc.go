// Package object defines what a key is in each kind of namespace, and reads and writes values.
//
// A read has two halves. A lookup turns a key into an [Object], one version of its value, which holds
// a small value itself and the manifest of a large one. Package chunk then reads the bytes that the
// manifest names. Those never change, so the lookup alone decides how fresh a result is.
//
// Each kind of [Namespace] has its own finder, which makes the lookups and listings:
//
//   - In a replicated namespace, a key is its record in a shard (replicated.go).
//   - In a revision of a cache namespace, it is an entry of that revision's index. Neither the origin
//     nor a quorum is asked (fixed.go).
//   - In a live cache namespace, it is its record if it has been written through the cluster, and
//     otherwise what the origin says about it, which is called an answer (live.go).
//   - In a direct namespace, which has no cluster, the client asks the origin itself. Only the bytes
//     come through the host's local cache (direct.go).
//
// # Reading a value
//
// In a live namespace, [Namespace.Get] takes these steps. The other kinds differ in the first three.
//
//  1. liveFinder.find checks whether the key is in a written directory. If so, it reads the key's
//     record, and confirms that the origin has not replaced it since its upload (confirm.go).
//  2. For a key without a record, liveOrigin.find uses the answer that the client remembers, if that
//     is recent enough (metadata.go).
//  3. Otherwise liveOrigin.describe asks the node that owns the key, which asks the origin unless it
//     has such an answer. The manifest follows from the key and the answer's version and size.
//  4. Namespace.getChunked reads the chunks. Package chunk describes a hit and a miss.
//  5. If they are gone, Namespace.readInstead looks the key up again. The read starts over if the
//     value has been replaced or moved. Otherwise the value is lost, and the read fails.
//
// Suppose that an object is overwritten in the bucket while half of its chunks are cached. Step 2
// returns the old version. In step 4 the origin refuses to serve the other half of that version.
// Step 5 gets a new answer, and the caller receives all of the new version.
//
// [Namespace.GetMany] and [Namespace.GetRanges] take each step for many keys at once.
// [Namespace.Open] makes the lookup, and its [Reader] takes step 4 for each read.
//
// # Writing a value
//
// [Namespace.Create] returns a [Writer], which fills a draft that nobody else can see until
// [Writer.Close] commits it. The Namespace's destination supplies the draft (write.go).
//
// With a cluster, a save takes these steps (cluster_draft.go):
//
//  1. clusterDraft.Write keeps a small value in memory. It passes a large one to package blob, which
//     stores its chunks on the nodes while the caller writes.
//  2. clusterDraft.send waits until all chunks are stored, and receives their manifest.
//  3. Namespace.commit sends the key's record, with the small value or the manifest, to the leader
//     of its shard. Close returns once the shard has applied it.
//  4. If there is an origin, the value is dirty until the cluster has uploaded it. The client takes
//     no part in that, but [Namespace.Flush] waits for it.
//
// In a direct namespace, the draft is an origin.Stream, which uploads a large value in parts while the
// caller writes. Close returns once the origin has the object, so nothing is ever dirty (direct_write.go).
//
// # Other protocols
//
//   - evictable.go writes the values of a namespace that evicts.
//   - freshness.go explains how recent an answer must be.
//   - open.go explains how a Reader avoids a version that can no longer be read.
//   - live_list.go merges the origin's listing with the records.
//   - immutable.go explains how an origin that cannot change is read from its only revision.
//
// # Invariants
//
//  1. The bytes that a call returns for a key come from one version. A read starts over, and never
//     continues in another.
//  2. A Reader, a revision and a listed item's handle each name a version. If that is gone, they fail
//     instead of starting over, because the caller may have used a part of it.
//  3. A live client sees its namespace's acknowledged changes at once, whatever answers it remembers.
//  4. The lookup of step 5 is never a stale read. A replica could keep returning the old manifest,
//     and a value that was replaced would be reported as lost.
package object
