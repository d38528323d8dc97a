package client

import (
	"context"
	"crypto/tls"
	"fmt"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// StartForTest returns a client of a fake cluster, for external tests. transport is "fake" or "grpc".
func StartForTest(t testing.TB, transport string) *Client {
	cluster := clienttest.NewCluster(t, clienttest.Options{})
	fake := &clienttest.Net{Cluster: cluster, Transport: "fake", Sync: true}
	c, err := dialFake(cluster, fake, Config{Transport: transport})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	c.core.ConnectAll(t.Context())
	return c
}

// dialFake is like Dial for a fake cluster, with a transport that Config cannot supply.
func dialFake(cluster *clienttest.Cluster, transport rdma.Provider, cfg Config) (*Client, error) {
	cfg.Endpoints = []string{cluster.Nodes[0].Addr}
	cfg.HostID = "host"
	cfg.Dialer = clienttest.Network.Dial
	full := core.Config{Config: cfg.unwrap(), Providers: []rdma.Provider{transport}}
	return newClient(core.Dial(context.Background(), full))
}

func TestReadOptionsDoNotAllocate(t *testing.T) {
	opts := []ReadOption{WithConsistency(Stale)}
	var last core.ReadOption
	require.Zero(t, testing.AllocsPerRun(100, func() { last = readOptions(opts)[0] }))
	require.Equal(t, core.WithConsistency(kvd.Stale), last)
}

// The limits are spelled out, so that the documentation shows them.
func TestLimits(t *testing.T) {
	require.Equal(t,
		[]int64{kvd.MaxKeySize, kvd.MaxContentTypeSize, kvd.MaxMetadataSize},
		[]int64{MaxKeySize, MaxContentTypeSize, MaxMetadataSize})
}

func TestURLWithoutClusterNamesTheImport(t *testing.T) {
	t.Setenv("KVD_ENDPOINTS", "")
	cfg, err := FromEnv(Config{Namespace: "s3://bucket/prefix"})
	require.NoError(t, err)
	_, err = Dial(t.Context(), cfg)
	require.ErrorIs(t, err, ErrInvalid)
	require.ErrorContains(t, err, "client/local")
}

func TestConsistencyNames(t *testing.T) {
	require.Equal(t, "default linearizable stale", fmt.Sprint(DefaultConsistency, Linearizable, Stale))
}

// The compiler does not notice if Config.unwrap omits a field.
func TestEachSettingReachesCore(t *testing.T) {
	for _, field := range reflect.VisibleFields(reflect.TypeFor[Config]()) {
		var cfg Config
		setting := reflect.ValueOf(&cfg).Elem().FieldByName(field.Name)
		switch setting.Kind() {
		case reflect.Bool:
			setting.SetBool(true)
		case reflect.Slice:
			setting.Grow(1)
		case reflect.Pointer:
			setting.Set(reflect.New(field.Type.Elem()))
		case reflect.Func:
			setting.Set(reflect.MakeFunc(field.Type, nil))
		default: // a rune converts to numbers and to strings
			setting.Set(reflect.ValueOf('x').Convert(field.Type))
		}
		require.False(t, reflect.ValueOf(cfg.unwrap()).FieldByName(field.Name).IsZero(), field.Name)
	}
}

func TestRDMAUnderTLSNeedsAllowPlaintextReads(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		ca := testutil.NewCA(t, "ca")
		pair, err := tls.X509KeyPair(ca.Issue("node", time.Now().Add(time.Hour), "127.0.0.1"))
		require.NoError(t, err)
		secure := grpc.Creds(credentials.NewServerTLSFromCert(&pair))
		cluster := clienttest.NewCluster(t, clienttest.Options{Server: []grpc.ServerOption{secure}})
		device := &clienttest.Net{Cluster: cluster, Transport: "fake", Sync: true}

		cfg := Config{TLS: ca.Client(nil, time.Time{}), RequireTLS: true, RequireRDMA: true}
		_, err = dialFake(cluster, device, cfg)
		require.ErrorIs(t, err, ErrNoRDMA)
		cfg.AllowPlaintextReads = true
		c, err := dialFake(cluster, device, cfg)
		require.NoError(t, err)
		require.NoError(t, c.Close())
	})
}

// A pinningDevice is a transport that can register one range of memory. It is also that range's rdma.Sink.
type pinningDevice struct {
	*clienttest.Net
	pinned []byte
}

func (d *pinningDevice) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) { return d, nil }
func (d *pinningDevice) AllocSink(int) (rdma.Sink, error)                          { return nil, rdma.ErrExhausted }
func (d *pinningDevice) Bytes() []byte                                             { return d.pinned }

func (d *pinningDevice) RegisterSink(mem []byte) (rdma.Sink, error) {
	d.pinned = mem
	return d, nil
}

func (d *pinningDevice) Free() error {
	d.pinned = nil
	return nil
}

func TestRegisterMemory(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		cluster := clienttest.NewCluster(t, clienttest.Options{})
		device := &pinningDevice{Net: &clienttest.Net{Cluster: cluster, Transport: "pinning"}}
		c, err := dialFake(cluster, device, Config{})
		require.NoError(t, err)
		defer c.Close()
		deregister, err := c.RegisterMemory([]byte("tensor"))
		require.NoError(t, err)
		require.Equal(t, "tensor", string(device.pinned))
		require.NoError(t, deregister())
		require.Nil(t, device.pinned)
	})
}

func TestCloseReleasesTheLocalCache(t *testing.T) {
	released := false
	core.DialLocal = func(context.Context, core.Config) (*core.Client, func(), error) {
		return StartForTest(t, "grpc").core, func() { released = true }, nil
	}
	defer func() { core.DialLocal = nil }()
	c, err := Dial(t.Context(), Config{Namespace: "s3://bucket/prefix"})
	require.NoError(t, err)
	require.False(t, released)
	require.NoError(t, c.Close())
	require.True(t, released)
}
