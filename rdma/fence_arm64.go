package rdma

// loadFence orders all earlier loads before all later ones. Package sync/atomic cannot do that: its
// loads have acquire semantics, and so do not wait for earlier plain loads.
func loadFence()
