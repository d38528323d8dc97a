package client

import "fmt"

// RegisterMemory lets an RDMA device write directly to mem, which saves [Client.GetMany] a
// copy. It does nothing if the Client uses no device. mem must be outside the Go heap and stay
// mapped until deregister is called. Do not call deregister while a read into mem is in progress.
//
// It returns [ErrExhausted] if the memory cannot be pinned. Reads into mem still work in that case.
func (c *Client) RegisterMemory(mem []byte) (deregister func() error, err error) {
	if c.direct != nil { // the local cache is read through shared memory
		return func() error { return nil }, nil
	}
	a, name := c.cluster.Transports.Allocator()
	if a == nil || len(mem) == 0 {
		return func() error { return nil }, nil
	}
	sink, err := a.RegisterSink(mem)
	if err != nil {
		return nil, fmt.Errorf("%w: register %d bytes for %s: %w", ErrExhausted, len(mem), name, err)
	}
	return sink.Free, nil
}
