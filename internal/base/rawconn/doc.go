// Package rawconn reads and writes TCP connections without telling Go's scheduler.
//
// The scheduler assumes that any system call may block. The first one after an idle period wakes
// the runtime's monitor thread, which then polls every 20 µs. If a call lasts that long, as a write
// of a large value does, the monitor also hands the caller's processor to another thread. A node
// that is idle between requests pays for these context switches again and again. Small gets over
// gRPC, for example, then cause three times as many switches, and take a third more CPU time.
//
// Go's sockets are non-blocking, so their reads and writes need none of this. A wrapped connection
// makes raw system calls instead, and still waits in Go's network poller, which also applies the
// deadlines.
package rawconn
