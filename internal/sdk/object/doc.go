// Package object defines what a key is in each kind of namespace, and reads and writes values.
//
// A read has two halves. A lookup turns a key into an [Object], one version of its value, which
// holds a small value itself and the manifest of a large one. Package chunk then reads the bytes
// that the manifest names. Those bytes never change, so the lookup alone decides how fresh a result
// is.
//
// # Terms
//
//   - The origin is the bucket or directory that a cache namespace caches. A revision is an
//     immutable listing of the origin. A client is live if it reads the origin's current objects
//     instead of a revision.
//   - A record is a key's replicated entry in a shard. In a cache namespace, only the keys that
//     were written or deleted through the cluster have one. A record is dirty until the cluster has
//     uploaded its change, and clean afterwards. A tombstone is the record of a deleted key, and a
//     stub is a record whose bytes only the origin has.
//   - A manifest says which chunks make up a large value.
//   - Metadata is the result of a lookup or listing of the origin: whether a key exists, and its
//     version, size and time. Clients and nodes cache it. The content type, headers and
//     user-defined metadata of a value are called its attributes.
//   - The head is a small replicated value that a live client reads with its lookups. It lists the
//     written directories, in which keys may have records, and the external directories, which
//     other namespaces write. It also has the invalidations, each of which tells clients to stop
//     using their cached metadata for some directories.
//   - A view is a Namespace that shares another's connections and caches, but reads a revision or
//     has other limits on the age of metadata.
//   - A log is a value that grows by appends. To touch a key is to change only its modification
//     time.
//
// # Kinds of namespace
//
// Each kind of [Namespace] has its own finder, which makes the lookups and listings:
//
//   - A replicated namespace has no origin. A lookup reads the key's record (replicated.go).
//   - In a revision of a cache namespace, a lookup searches the revision's index. Neither the
//     origin nor a quorum is asked (fixed.go).
//   - In a live cache namespace, a lookup returns the key's record if there is one, and otherwise
//     uses the origin's metadata (live.go).
//   - In a direct namespace, which has no cluster, the client asks the origin itself. Only the
//     bytes come through the host's local cache (direct.go).
//
// # Reading a value
//
// In a live namespace, [Namespace.Get] takes these steps. The other kinds differ in the first
// three.
//
//  1. liveFinder.find checks whether the key is in a written directory. If so, it reads the key's
//     record, and confirms that the origin has not replaced it since its upload (confirm.go).
//  2. For a key without a record, liveOrigin.find uses the client's cached metadata, if it is
//     recent enough (metadata.go).
//  3. Otherwise liveOrigin.describe asks the node that owns the key, which asks the origin unless
//     its own cached metadata is recent enough. The client computes the manifest from the object's
//     key, version and size.
//  4. Namespace.getChunked reads the chunks. Package chunk describes a hit and a miss.
//  5. If the chunks are gone, Namespace.readInstead looks the key up again. The read starts over if
//     the value has been replaced or moved. Otherwise the value is lost, and the read fails.
//
// Suppose that an object is overwritten in the bucket while half of its chunks are cached. Step 2
// returns the old version. In step 4 the origin refuses to serve the other half of that version.
// Step 5 fetches new metadata, and the caller receives all of the new version.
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
//  1. clusterDraft.Write keeps a small value in memory. It passes a large one to package blob,
//     which stores its chunks on the nodes while the caller writes.
//  2. clusterDraft.send waits until all chunks are stored, and receives their manifest.
//  3. Namespace.commit sends the key's record, with the small value or the manifest, to the leader
//     of its shard. Close returns once the shard has applied it.
//  4. If there is an origin, the value is dirty until the cluster has uploaded it. The client takes
//     no part in that, but [Namespace.Flush] waits for it.
//
// In a direct namespace, the draft is an direct.Stream, which uploads a large value in parts while
// the caller writes. Close returns once the origin has the object, so nothing is ever dirty
// (direct_write.go).
//
// # Other protocols
//
//   - evictable.go writes the values of a namespace that evicts.
//   - freshness.go explains how recent cached metadata must be.
//   - open.go explains how a Reader avoids a version that can no longer be read.
//   - live_list.go merges the origin's listing with the records.
//   - immutable.go explains how an origin that cannot change is read from its only revision.
//
// # Invariants
//
//  1. The bytes that a call returns for a key come from one version. A read starts over, and never
//     continues in another.
//  2. A Reader, a revision and a listed item's handle each name a version. If that version is gone,
//     they fail instead of starting over, because the caller may have used a part of it.
//  3. A live client sees its namespace's acknowledged changes at once, whatever metadata it has
//     cached.
//  4. The lookup of step 5 is never a stale read. A replica could keep returning the old manifest,
//     and a value that was replaced would be reported as lost.
package object
