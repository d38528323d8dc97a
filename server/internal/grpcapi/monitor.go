package grpcapi

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/grpcapi/activity"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// monitorService implements kvdv1.MonitorServer.
type monitorService struct {
	kvdv1.UnimplementedMonitorServer
	*Server
}

// Activity describes the node's recent load. Unless the caller is an operator, it covers only the namespaces
// in which the caller has any permission, as the status page does.
func (s monitorService) Activity(ctx context.Context, _ *kvdv1.ActivityRequest) (*kvdv1.ActivityResponse, error) {
	p := auth.FromContext(ctx)
	usable := map[string]bool{}
	for _, ns := range s.backend().Meta.Namespaces.List() {
		usable[ns.GetName()] = p.Allows(meta.RightRead|meta.RightWrite|meta.RightAdmin, ns)
	}
	isOperator := p.IsOperator()
	resp := &kvdv1.ActivityResponse{IntervalMs: uint32(activity.Interval.Milliseconds())}
	for _, series := range s.cfg.Activity.Series() {
		if isOperator || usable[series.GetLabels()["namespace"]] {
			resp.Series = append(resp.Series, series)
		}
	}
	for _, client := range s.backend().Sessions.Clients() {
		if isOperator || usable[client.GetNamespace()] {
			resp.Clients = append(resp.Clients, client)
		}
	}
	return resp, nil
}

// Connect returns a connection to the member at addr. It supports only unary RPCs, and they run
// with this node's permissions. Calls to this node bypass the network, because a single node may
// have no peer credentials.
func (s *Server) Connect(addr string) (grpc.ClientConnInterface, error) {
	if addr == s.cfg.Members.Address() {
		c := localConn{server: s, methods: map[string]localMethod{}}
		s.RegisterAs(c, auth.Principal{Peer: true})
		return c, nil
	}
	cc, err := s.cfg.Members.Transport().Conn(addr)
	return forwardingConn{cc}, err
}

// forwardingConn marks requests as forwarded. It also hides the shared connection's Close method.
type forwardingConn struct{ grpc.ClientConnInterface }

func (c forwardingConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	ctx = metadata.AppendToOutgoingContext(ctx, meta.ForwardedKey, "1")
	return c.ClientConnInterface.Invoke(ctx, method, req, resp, opts...)
}

// localConn calls the handlers of a Server directly.
type localConn struct {
	server  *Server
	methods map[string]localMethod // by full name
}

type localMethod struct {
	service any
	handler grpc.MethodHandler
}

func (c localConn) RegisterService(desc *grpc.ServiceDesc, service any) {
	for _, m := range desc.Methods {
		c.methods["/"+desc.ServiceName+"/"+m.MethodName] = localMethod{service, m.Handler}
	}
}

func (c localConn) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	m, ok := c.methods[method]
	if !ok {
		return errors.ErrUnsupported
	}
	if !c.server.cfg.Life.Requests.Enter() {
		return rpcerr.ErrShuttingDown
	}
	defer c.server.cfg.Life.Requests.Leave()
	out, err := m.handler(m.service, ctx, func(in any) error {
		proto.Merge(in.(proto.Message), req.(proto.Message))
		return nil
	}, nil)
	if err == nil {
		proto.Merge(resp.(proto.Message), out.(proto.Message))
	}
	return err
}

func (localConn) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, errors.ErrUnsupported
}
