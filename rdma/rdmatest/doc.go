// Package rdmatest is the conformance suite for implementations of rdma.Provider:
//
//	func TestConformance(t *testing.T) {
//		rdmatest.Run(t, rdmatest.Factory{New: newRig})
//	}
//
// The fields of [Factory] declare behavior that may differ between providers.
//
// Also run the suite with -race. It writes to each Dst after completion, so a provider that still
// uses the buffer causes a data race. Use goleak in TestMain to detect leaked goroutines.
//
// This package is not public: it may change in any release.
package rdmatest
