package conn

import (
	"context"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/attachment"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// A bulkConn sends each unary request on an auxiliary connection of its own (package connpool). If there is
// none, or it fails or stalls, the request takes the primary connection, so it must be idempotent. A call may
// have an attachment.Field.
type bulkConn struct {
	grpc.ClientConnInterface // the primary
	reach                    *reachability
	primaryOnly              bool
}

func (c bulkConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	if c.primaryOnly || c.reach.relayed.Load() {
		return attachment.InvokeWhole(ctx, c.ClientConnInterface, method, req, resp, opts...)
	}
	pool := c.reach.auxiliaries
	if aux, ok := pool.Get(ctx); ok {
		err := aux.invoke(ctx, method, req, resp, opts...)
		// A node that is not ready uses the same code as a broken connection, but adds details.
		refused := len(status.Convert(err).Details()) > 0
		if isResponse(err) || refused || ctx.Err() != nil {
			pool.Put(aux)
			return err
		}
		pool.Discard(aux)
	}
	return attachment.InvokeWhole(ctx, c.ClientConnInterface, method, req, resp, opts...)
}

// isResponse reports whether the result of a call is sure to have come from the node.
func isResponse(err error) bool {
	code := status.Code(err)
	return code != codes.Unavailable && code != codes.DeadlineExceeded && code != codes.Canceled
}

// An auxiliary is a further connection to a node.
type auxiliary struct {
	*grpc.ClientConn
	socket socket
	sender attachment.Sender
	// timeout is how long the connection may be silent during a request.
	timeout time.Duration
}

func (p *Pool) dialAuxiliary(ctx context.Context, addr string) (_ *auxiliary, err error) {
	aux := &auxiliary{timeout: p.cfg.ConnectTimeout}
	aux.sender.TransportCredentials = p.transportCredentials()
	dial := func(ctx context.Context, addr string) (net.Conn, error) { return p.dialSocket(ctx, addr, &aux.socket) }
	// The responses are small, and gRPC cannot release the buffer of a wrapped socket while it is idle.
	aux.ClientConn, err = p.newClient(addr, dial, &aux.sender, grpc.WithReadBufferSize(4<<10))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, aux.timeout)
	defer cancel()
	if !ping(ctx, aux) {
		_ = aux.Close()
		return nil, fmt.Errorf("%w: %s did not accept another connection", kvd.ErrUnavailable, NodeName(addr))
	}
	return aux, nil
}

// invoke is like Invoke, but cancels the call if the connection stalls. Silence alone does not show that,
// because the node may be working on the request.
func (a *auxiliary) invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	check := time.AfterFunc(a.timeout/2, func() {
		defer cancel()
		for ctx.Err() == nil && a.alive(ctx) {
			syncutil.Sleep(ctx, a.timeout/2)
		}
	})
	defer check.Stop()
	return a.sender.Invoke(ctx, a.ClientConn, method, req, resp, opts...)
}

// alive reports whether the connection answers a ping, or moves the data behind which the ping waits.
func (a *auxiliary) alive(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, a.timeout/2)
	defer cancel()
	if ping(ctx, a) {
		return true
	}
	link := a.socket.info()
	return time.Now().Before(link.Deadline(link.Active, a.timeout))
}
