package peer

import (
	"context"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/raft"
)

const (
	// MaxMessageBytes bounds a gRPC message. It fits a Raft entry that holds the largest value.
	MaxMessageBytes = 64 << 20
	// WindowBytes is the flow control window of a stream and of a connection.
	WindowBytes = 16 << 20
	// writeBufferBytes is the size of gRPC's write buffer. It is large so that a big message takes
	// few system calls.
	writeBufferBytes = 256 << 10
	// dialTimeout limits the TCP handshake, which takes only the kernels. handshakeTimeout also covers
	// those of TLS and HTTP/2, for which the processes of busy hosts must get their turns.
	dialTimeout      = 2 * time.Second
	handshakeTimeout = 10 * time.Second
	// IdleTimeout is how long a connection without any RPC stays open. The next RPC opens it again.
	IdleTimeout = 30 * time.Second
	// targetScheme makes gRPC pass an address to the dialer without resolving it.
	targetScheme = "passthrough:///"
)

// NoRetryBuffer disables gRPC's transparent retry of a stream. A peer responds only when a stream
// ends, so gRPC would otherwise retain the first 256 KiB of messages for the stream's lifetime.
var NoRetryBuffer = grpc.MaxRetryRPCBufferSize(0)

// dialOptions returns the options for a connection between nodes, except for its credentials.
func dialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithPerRPCCredentials(compat.Header{}),
		// Hosts often set https_proxy for internet access. Cluster traffic must ignore it.
		grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxMessageBytes), grpc.MaxCallSendMsgSize(MaxMessageBytes)),
		grpc.WithWriteBufferSize(writeBufferBytes),
		grpc.WithInitialWindowSize(WindowBytes),
		grpc.WithInitialConnWindowSize(WindowBytes),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  50 * time.Millisecond,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   time.Second,
			},
			MinConnectTimeout: handshakeTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: 10 * time.Second, Timeout: 5 * time.Second, PermitWithoutStream: true,
		}),
		grpc.WithIdleTimeout(IdleTimeout),
	}
}

// Conn returns the shared connection to addr, creating it on first use. The caller must not close
// it.
func (t *Transport) Conn(addr string) (*grpc.ClientConn, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return nil, context.Canceled
	}
	if c := t.mu.conns[addr]; c != nil {
		return c, nil
	}
	c, err := t.NewConn(addr, grpc.WithContextDialer(t.dialShared))
	if err != nil {
		return nil, err
	}
	t.mu.conns[addr] = c
	return c, nil
}

// NewConn returns an unshared connection to addr, which the caller must close. Every gRPC
// connection to another node is made here, so every RPC carries this node's credentials.
func (t *Transport) NewConn(addr string, extra ...grpc.DialOption) (*grpc.ClientConn, error) {
	opts := append(dialOptions(), t.cfg.Credentials...)
	if len(t.cfg.Credentials) == 0 {
		opts = append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))
	}
	opts = append(opts, grpc.WithContextDialer(t.DialTCP))
	c, err := grpc.NewClient(targetScheme+addr, append(opts, extra...)...)
	if err != nil {
		return nil, fmt.Errorf("connect to peer at %q: %w", addr, err)
	}
	return c, nil
}

// DialTCP opens a plain connection to addr that carries none of this node's credentials.
func (t *Transport) DialTCP(ctx context.Context, addr string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	if t.cfg.Dial != nil {
		return t.cfg.Dial(ctx, addr)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// uncheckedConn returns a connection to the current address of a member. Unlike ConnTo, it does not
// ensure that the node listening there is that member.
func (t *Transport) uncheckedConn(id raft.NodeID) (grpc.ClientConnInterface, error) {
	if t.cfg.DialNode != nil {
		return t.cfg.DialNode(id)
	}
	addr, ok := t.cfg.Members.Resolve(id)
	if !ok {
		return nil, fmt.Errorf("no known address for node %d", id)
	}
	return t.Conn(addr)
}

// Failing reports whether the last attempt to connect to addr failed.
func (t *Transport) Failing(addr string) bool {
	c, err := t.Conn(addr)
	return err != nil || c.GetState() == connectivity.TransientFailure
}

// Forget closes the connection to addr, if there is one.
func (t *Transport) Forget(addr string) {
	t.mu.Lock()
	c := t.mu.conns[addr]
	delete(t.mu.conns, addr)
	t.sockets.Delete(addr)
	t.mu.Unlock()
	if c != nil {
		_ = c.Close()
	}
}
