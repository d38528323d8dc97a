package membership

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
)

// fixedHello is a peer that implements only Hello.
type fixedHello struct {
	kvdv1.UnimplementedPeerServer
	resp *kvdv1.HelloResponse
}

func (f fixedHello) Hello(context.Context, *kvdv1.HelloRequest) (*kvdv1.HelloResponse, error) {
	return f.resp, nil
}

func TestProtocolNegotiation(t *testing.T) {
	own := compat.Protocol
	for name, tc := range map[string]struct {
		newest, oldest uint32
		noEntryFormat  bool
		upgrade        string // upgrade advice expected in the error; empty if compatible
	}{
		"same version":     {newest: own.Max, oldest: own.Min, upgrade: ""},
		"compatible newer": {newest: own.Max + 7, oldest: own.Max, upgrade: ""},
		"too new":          {newest: own.Max + 7, oldest: own.Max + 1, upgrade: "upgrade node 1"},
		"too old":          {newest: own.Min - 1, oldest: 0, upgrade: "upgrade node 2"},
		"kvd 0.3":          {newest: 29, oldest: 29, upgrade: ""},
		"kvd 0.2":          {newest: 29, oldest: 29, noEntryFormat: true, upgrade: "upgrade node 2"},
		"no version":       {newest: 0, oldest: 0, upgrade: "upgrade node 2"},
	} {
		run(t, name, func(t *testing.T, e *env) {
			nodes := e.startCluster(2)
			n, other := nodes[0], nodes[1]
			resp, err := other.Hello(t.Context(), &kvdv1.HelloRequest{})
			require.NoError(t, err)
			resp.Self.Protocol, resp.Self.MinProtocol = tc.newest, tc.oldest
			if tc.noEntryFormat {
				resp.Self.EntryFormat = 0
			}
			other.stop()
			l, err := e.net.Listen("tcp", other.addr)
			require.NoError(t, err)
			server := grpc.NewServer()
			kvdv1.RegisterPeerServer(server, fixedHello{resp: resp})
			go func() { _ = server.Serve(l) }()
			defer server.Stop()

			// The other node decides by this answer whether it may start.
			answer, err := n.Hello(t.Context(), &kvdv1.HelloRequest{From: resp.GetSelf()})
			require.NoError(t, err)
			offered := compat.Range{Min: answer.GetSelf().GetMinProtocol(), Max: answer.GetSelf().GetProtocol()}
			err = compat.CheckProtocol("node 1", offered, "node 2", compat.Range{Min: tc.oldest, Max: tc.newest})
			require.Equal(t, tc.upgrade == "", err == nil, "%v", err)

			ended := n.openStream(resp.GetSelf())
			err = n.CheckPeer(resp.GetSelf(), n.Self().GetIncarnation())
			if tc.upgrade == "" {
				require.NoError(t, err)
				require.Empty(t, ended)
				require.NoError(t, n.start())
				return
			}
			requireReason(t, err, kvdv1.ErrorDetail_REASON_PROTOCOL)
			requireReason(t, <-ended, kvdv1.ErrorDetail_REASON_PROTOCOL)
			n.requireRefused(tc.upgrade)
		})
	}
}
