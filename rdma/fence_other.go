//go:build !arm64

package rdma

// loadFence has nothing to do on amd64, which does not reorder loads. See hasLoadFence for other CPUs.
func loadFence() {}
