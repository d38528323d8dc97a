package s3gateway

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/cloud"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/issuer"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	mib        = 1 << 20
	gatewayKey = "0123456789abcdef0123456789abcdef"
)

// A cluster is one node in this process, with an S3 origin at s3://data.
type cluster struct {
	issuer  *issuer.Server // nil without tokens
	config  core.Config    // has the root token if the node requires tokens
	admin   *admin.Client
	objects *s3test.Memory
	origin  *s3test.Server
	node    *server.Node
}

// startCluster serves the origin as the read-only namespace "cache".
func startCluster(t *testing.T, tokens bool) *cluster {
	c := startNode(t, tokens)
	c.create(t, admin.NamespaceSpec{Name: "cache", Origin: "s3://data"})
	return c
}

// startNode gives the origin no name.
func startNode(t *testing.T, tokens bool) *cluster {
	c := &cluster{objects: &s3test.Memory{}}
	c.origin = s3test.Start(map[string]s3test.Bucket{"data": c.objects})
	t.Cleanup(c.origin.Close)
	store, err := cloud.NewStore(c.origin.BucketURL("data"), cloud.Messages{})
	require.NoError(t, err)
	directories, err := cloud.NewStore("file:///", cloud.Messages{})
	require.NoError(t, err)
	cfg := server.Config{
		DataDir:     t.TempDir(),
		ListenAddr:  "127.0.0.1:0",
		Shards:      2,
		Stores:      []origin.Store{store, directories},
		ArenaBytes:  256 * mib,
		MinFreeDisk: 1,
		Logger:      slog.New(slog.DiscardHandler),
	}
	if tokens {
		c.config.Token = admin.NewRootToken()
		cfg.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: filepath.Join(t.TempDir(), "root.token")}
		c.issuer = issuer.Start(t)
		cfg.Auth.Kubernetes.URL = c.issuer.URL
		cfg.Auth.Kubernetes.CredentialsDir = c.issuer.Dir
		cfg.Auth.Kubernetes.Audience = "kvd"
		require.NoError(t, os.WriteFile(cfg.Auth.RootTokenFile, []byte(c.config.Token), 0o600))
	}
	node, err := server.Start(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, node.Stop(context.Background())) })
	c.node = node
	c.config.Endpoints = []string{node.Address()}
	c.config.CallTimeout = time.Minute
	c.admin, err = admin.Dial(c.config.Config)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.admin.Close() })
	c.create(t, admin.NamespaceSpec{Name: "store"})
	return c
}

func (c *cluster) create(t *testing.T, spec admin.NamespaceSpec) {
	_, err := c.admin.CreateNamespace(t.Context(), spec)
	require.NoError(t, err)
}

func (c *cluster) dial(t *testing.T, namespace string) *core.Client {
	cfg := c.config
	cfg.Namespace = namespace
	sdk, err := core.Dial(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = sdk.Close() })
	return sdk
}

// An endpoint is a running gateway and an S3 client that does not retry.
type endpoint struct {
	*s3.Client
	t           *testing.T
	gateway     *Gateway
	addr        string
	credentials Credentials
}

// newGateway returns a gateway that has the cluster's token, unless cfg has a keyring.
func (c *cluster) newGateway(t *testing.T, cfg Config) *Gateway {
	if cfg.Keyring == nil {
		cfg.Keyring = keyring(t, c.config.Token, "")
	}
	cfg.Client = c.config
	cfg.Registry = prometheus.NewRegistry()
	cfg.Logger = slog.New(slog.DiscardHandler)
	return New(cfg)
}

func (c *cluster) serve(t *testing.T, cfg Config) *endpoint { return serve(t, c.newGateway(t, cfg)) }

func serve(t *testing.T, g *Gateway) *endpoint {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go func() { _ = g.Serve(l) }()
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = g.Shutdown(ctx) // waits in vain for connections that were dialed but never used
		g.Close()
	})
	credentials, _ := g.cfg.Keyring.Credentials()
	return endpoint{t: t, gateway: g, addr: l.Addr().String()}.as(credentials)
}

func keyring(t *testing.T, token, key string) *Keyring {
	k, err := NewKeyring(token, key)
	require.NoError(t, err)
	return k
}

// as returns the endpoint with a client that has other credentials.
func (e endpoint) as(c Credentials) *endpoint {
	e.credentials = c
	e.Client = s3.New(s3.Options{
		BaseEndpoint: aws.String("http://" + e.addr),
		UsePathStyle: true,
		Region:       Region,
		Retryer:      aws.NopRetryer{},
		Credentials:  aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) { return e.aws(), nil }),
	})
	return &e
}

func (e *endpoint) aws() aws.Credentials {
	return aws.Credentials{AccessKeyID: e.credentials.AccessKey, SecretAccessKey: e.credentials.SecretKey}
}

func (e *endpoint) put(bucket, key string, data []byte) error {
	_, err := e.PutObject(e.t.Context(), &s3.PutObjectInput{Bucket: &bucket, Key: &key, Body: bytes.NewReader(data)})
	return err
}

func (e *endpoint) get(bucket, key string) ([]byte, error) {
	out, err := e.GetObject(e.t.Context(), &s3.GetObjectInput{Bucket: &bucket, Key: &key})
	if err != nil {
		return nil, err
	}
	defer out.Body.Close()
	return io.ReadAll(out.Body)
}

func (e *endpoint) requireObject(bucket, key string, want []byte) {
	e.t.Helper()
	got, err := e.get(bucket, key)
	require.NoError(e.t, err)
	require.True(e.t, bytes.Equal(want, got), "got %d bytes %.20q, want %d bytes %.20q", len(got), got, len(want), want)
}

func (e *endpoint) keys(in *s3.ListObjectsV2Input) (keys []string) {
	for pages := s3.NewListObjectsV2Paginator(e, in); pages.HasMorePages(); {
		page, err := pages.NextPage(e.t.Context())
		require.NoError(e.t, err)
		for _, o := range page.Contents {
			keys = append(keys, *o.Key)
		}
		for _, p := range page.CommonPrefixes {
			keys = append(keys, *p.Prefix)
		}
	}
	return keys
}

// request returns a request signed at the given time. The headers are names and values in turn.
func (e *endpoint) request(at time.Time, method, path string, body []byte, headers ...string) *http.Request {
	req, err := http.NewRequestWithContext(e.t.Context(), method, "http://"+e.addr+path, bytes.NewReader(body))
	require.NoError(e.t, err)
	req.Header.Set("X-Amz-Content-Sha256", "UNSIGNED-PAYLOAD")
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	signer := v4.NewSigner(func(o *v4.SignerOptions) { o.DisableURIPathEscaping = true })
	require.NoError(e.t,
		signer.SignHTTP(e.t.Context(), e.aws(), req, req.Header.Get("X-Amz-Content-Sha256"), "s3", Region, at))
	return req
}

func send(t *testing.T, req *http.Request) (status int, body string) {
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	return readResponse(t, resp)
}

func readResponse(t *testing.T, resp *http.Response) (status int, body string) {
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return resp.StatusCode, string(data)
}

func requireCode(t *testing.T, code string, err error) {
	t.Helper()
	failure, ok := errors.AsType[smithy.APIError](err)
	require.True(t, ok, "got %v, want %s", err, code)
	require.Equal(t, code, failure.ErrorCode(), "%v", err)
}

func codeElement(code string) string { return fmt.Sprintf("<Code>%s</Code>", code) }

var lastSeed atomic.Uint32

// randomBytes returns different bytes on each call.
func randomBytes(n int) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(lastSeed.Add(1))}).Read(data)
	return data
}
