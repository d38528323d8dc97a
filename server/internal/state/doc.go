// Package state keeps a cluster's namespaces, tokens, catalogs and indexes in a bucket or directory, so
// that a cluster with empty disks can succeed it. It also keeps two clusters from uploading at once.
//
// A state is a log of small records and the blobs that the newest record names (store.go, blob.go). A
// record is only ever created, under the next number, so the store's atomic create orders all writers.
// The newest record is also a lease. The meta group's leader, the keeper, renews it (keeper.go) and saves
// snapshots (save.go). In a successor, the keeper first loads the state and waits for the lease
// (successor.go). Every node asks the keeper for short permits to acknowledge and upload writes
// (permits.go). model/takeover.pml checks the protocol.
//
// # Invariants
//
//  1. A blob is complete before a record names it, and its name is never used again.
//  2. A keeper appends only to a record of its own cluster, or takes over from one that is released
//     or that it has itself seen as the newest for a whole lease. No wall clocks are compared.
//  3. A permit ends before the lease, and only while the newest record lists its namespace as dirty.
//  4. A write is acknowledged only if its node has a permit after the commit, or if that node or
//     the keeper cannot reach the state.
//  5. A namespace leaves the list only if its queue was found empty after all its permits had ended.
//     Only a record with an empty list is released.
//  6. A successor has loaded the record that it takes over from, and has marked that record's dirty
//     namespaces with a possible loss.
//  7. A blob is deleted only if it was listed before the keeper appended a record that does not name it.
package state
