// Package fuseconn exchanges FUSE requests and replies with the Linux kernel, in a way that lets
// another process take over at any moment. It knows nothing of kvd's keys or clusters.
//
// A [Conn] reads requests from /dev/fuse. The kernel copies each one directly into a slot of shared
// [Memory], where it stays until it has been answered. The Conn marks the slot before it runs the
// request. If the process dies, the next one finds the unanswered requests and knows which of them
// may have had an effect. This is the reason for a read loop of our own instead of go-fuse's
// server. A [Dispatcher] uses go-fuse only to decode requests for a [FileSystem].
//
// A FileSystem may block for as long as an outage lasts. Once the kernel has delivered a request,
// however, not even SIGKILL ends the caller's wait for the reply. [Conn.EndWaits] therefore looks
// for fatal signals in /proc and fails the requests of dying callers. Their handlers keep running,
// so a change that a killed program had begun may still take effect when the outage ends. Canceling
// the handlers instead would need a context at every mutex, and would stop the rename of a
// directory halfway.
//
// One signal that is not fatal also ends a wait: SIGINT fails a read with EINTR, so that Ctrl-C works
// in a program that handles it, as Python does. No program takes a failed read for a missing file,
// so only reads are interrupted. Other signals are not a user's request to stop. Runtimes send
// themselves SIGURG, SIGALRM and SIGCHLD all the time, and their libraries may not repeat a read
// after EINTR. An interrupted read takes two steps. The caller first waits for the pages of the
// kernel's read-ahead. When that request fails, the kernel sends another for just one page, and
// returns the error of the second request.
//
// SIGINT does not interrupt a read if the program has mapped the file, because the read may then be
// for a page fault, whose failure would kill the program with SIGBUS. Nor does it if the mount
// cannot inspect the program, or while the serving process is being replaced.
//
// /proc does not show a caller in another PID namespace, so its signals cannot be told apart. Any
// signal ends the wait of such a caller once its request is five seconds old, because a spurious
// EINTR is a lesser harm than a container that cannot be deleted.
//
// A [Thread] and its [Process] let a FileSystem inspect the caller of a request.
package fuseconn
