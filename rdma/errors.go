package rdma

import "errors"

// Providers wrap these errors with details. Use errors.Is to classify a failure.
var (
	// ErrConnLost means that the peer, socket or queue pair failed. Discard the data of the failed
	// batch and reconnect.
	ErrConnLost = errors.New("rdma: connection lost")
	// ErrRevoked means that the target closed the connection or rejected its credentials.
	// The client must open a new session before reconnecting.
	ErrRevoked = errors.New("rdma: access revoked")
	// ErrAccess means that the region is unknown or the READ is out of bounds. The connection may
	// fail as a result, as hardware queue pairs do.
	ErrAccess = errors.New("rdma: access denied")
	// ErrClosed means that the connection was closed locally.
	ErrClosed = errors.New("rdma: closed")
	// ErrUnsupported means that the provider is unavailable on this host.
	ErrUnsupported = errors.New("rdma: not supported")
	// ErrExhausted means that a device limit or a configured limit was reached.
	ErrExhausted = errors.New("rdma: resource exhausted")
	// ErrHandshake means that the peer uses a different protocol or protocol version.
	ErrHandshake = errors.New("rdma: handshake failed")
	// ErrTimeout means that a deadline expired while connecting.
	ErrTimeout = errors.New("rdma: timed out")
)
