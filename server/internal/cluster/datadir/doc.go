// Package datadir manages a node's data directory: its lock, the fencing of the process that last
// used it, the identity file, the quarantine of damaged data, and free disk space.
//
// # Fencing
//
// Clients read values directly from a node's memory, with RDMA READs that the network device serves
// without involving the process. A control record in that memory tells them whether the node's
// replica may be read, and the node updates the record as it takes part in Raft. A dead process
// updates nothing, but the device keeps serving its memory until the kernel has destroyed its RDMA
// connections.
//
// Suppose that a node is killed and restarted at once. The new process votes for another leader,
// which commits a write. A client that is still connected to the old process reads a control record
// that does not reflect that vote, and accepts the old value. A file lock alone does not prevent
// this, because the kernel may release the lock of a killed process before it closes the devices.
//
// A node therefore starts and stops in this order:
//
//  1. [Open] takes an exclusive lock on the directory, which excludes any running process.
//  2. [Dir.Fence] looks for the file RUNNING, which identifies the previous process. If the file
//     exists, that process did not shut down cleanly. Fence then waits until the process has
//     exited, if it is visible from here, and until a fixed delay has passed.
//  3. Fence writes RUNNING for this process. Only then does the node open its RDMA devices.
//  4. At shutdown, the node stops exposing its memory, removes RUNNING ([Dir.MarkClean]) and
//     releases the lock ([Dir.Close]).
//
// The order has these reasons:
//
//   - The lock is taken before any device is opened, because the kernel then closes the devices of
//     a killed process first. In the opposite order, Soft-RoCE serves READs for up to 20 ms after
//     the lock is free. The waits of step 2 allow for devices that are slower still.
//   - RUNNING exists whenever memory is exposed, so its absence proves that no wait is needed.
//     Waiting on every start would be simpler, but would slow each step of a rolling restart.
//   - RUNNING records the start time of the process as well as its PID, because PIDs are reused.
//
// A process in another PID namespace or on another host is not visible, so only the lock and the
// delay apply to it. A copy of the directory has its own lock; package membership detects such
// duplicates.
//
// # Files
//
// The identity file binds the directory to one node of one cluster ([Identity]). Files are replaced
// atomically, so a crash leaves the old or the new version. A file with an unknown format number is
// rejected and left unchanged, so that starting the wrong version of kvd does no harm. Corruption
// is reported as [ErrDamaged], upon which package repair quarantines the data and rebuilds the
// node.
package datadir
