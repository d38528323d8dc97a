// Package ibv provides thin Go bindings for libibverbs and librdmacm. Policy, such as device
// selection and access control, belongs in package verbs.
//
// The libraries are loaded with dlopen, so one binary runs on hosts with and without them. The file
// abi.h declares what kvd uses of them, so a build needs only Linux and cgo. Without these, the package
// compiles to stubs that return ErrUnavailable; see [Status].
//
// A Go constant whose value comes from the libraries has its C name as a line comment. TestABI compares
// those constants and abi.h with the headers of rdma-core.
//
// This package is not public: it may change in any release.
//
// # Object lifetime
//
// Close is idempotent. It returns ErrBusy, and leaves the object open, while other objects depend
// on it. Using a closed object panics. Close must not run concurrently with other calls on the same
// object, except event waits, which return ErrClosed.
//
// Never register Go heap memory, because the garbage collector does not know about DMA. Work
// requests and completions are copied during the call and may be ordinary slices.
//
// # Data path
//
// [QP.Post] posts a chain in one cgo call, and [CQ.Poll] spins for a limited time. To block instead,
// call CQ.Arm, poll again to catch completions that arrived before arming, and call CQ.WaitEvent,
// which uses Go's network poller. A completion queue must have space for every posted request,
// because even unsignaled requests complete after an error.
package ibv
