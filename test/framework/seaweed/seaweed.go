// Package seaweed runs SeaweedFS on loopback, as a real S3 server for tests and benchmarks.
package seaweed

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

// The server has one bucket. It verifies signed requests against these credentials, and accepts
// unsigned ones so that callers need no SDK to set up their data.
const (
	Bucket    = "datasets"
	AccessKey = "test-access-key"
	SecretKey = "test-secret-key"

	// Unlike the first, these credentials may write.
	WriterAccessKey = "test-writer-key"
	WriterSecretKey = "test-writer-secret"
)

const identities = `{"identities": [
	{"name": "anonymous", "actions": ["Admin", "Read", "Write", "List"]},
	{"name": "writer", "actions": ["Read", "Write", "List"],
	 "credentials": [{"accessKey": "` + WriterAccessKey + `", "secretKey": "` + WriterSecretKey + `"}]},
	{"name": "kvd", "actions": ["Read", "List"],
	 "credentials": [{"accessKey": "` + AccessKey + `", "secretKey": "` + SecretKey + `"}]}]}`

// Server is a running SeaweedFS process.
type Server struct {
	*daemon.Process
	Endpoint string // http://HOST:PORT of the S3 API
}

// Start runs the weed program from PATH with its data in dir, and waits until Bucket is writable.
func Start(ctx context.Context, dir string) (*Server, error) {
	config := filepath.Join(dir, "s3.json")
	if err := os.WriteFile(config, []byte(identities), 0o600); err != nil {
		return nil, err
	}
	port, err := ports.Take("127.0.0.1", 8)
	if err != nil {
		return nil, err
	}
	command := []string{
		"weed", "-logtostderr", "server", "-dir=" + dir,
		"-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", "-s3.config=" + config,
		"-master.peers=none", "-master.telemetry=false", "-master.volumeSizeLimitMB=1024", "-volume.max=64",
		"-s3.port.iceberg=0",
		"-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock",
	}
	for i, service := range []string{"s3", "master", "volume", "filer"} {
		command = append(command, fmt.Sprintf("-%s.port=%d", service, port[2*i]),
			fmt.Sprintf("-%s.port.grpc=%d", service, port[2*i+1]))
	}
	s := &Server{Endpoint: fmt.Sprint("http://127.0.0.1:", port[0])}
	s.Process, err = daemon.Serve(ctx, dir, []string{"HOME=" + dir}, command, func(ctx context.Context) error {
		_ = s.Put(ctx, "", nil) // creates the bucket unless it exists
		return s.Put(ctx, "ready", make([]byte, 4096))
	})
	if err != nil {
		return nil, fmt.Errorf("start SeaweedFS, which make test-stores installs: %w", err)
	}
	return s, nil
}

// URL returns the address of an object.
func (s *Server) URL(key string) string { return s.Endpoint + "/" + Bucket + "/" + key }

// Put stores an object. key must be escaped for use in a URL.
func (s *Server) Put(ctx context.Context, key string, data []byte) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPut, s.URL(key), bytes.NewReader(data))
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("put %q: %s: %s", key, resp.Status, body)
	}
	return err
}

// Proxy starts a proxy for the server that passes each response to intercept, which may modify it.
// The caller must close the proxy.
func (s *Server) Proxy(intercept func(*http.Response) error) *httptest.Server {
	target, _ := url.Parse(s.Endpoint)
	proxy := httputil.NewSingleHostReverseProxy(target) // preserves the Host header, which S3 signatures cover
	proxy.ModifyResponse, proxy.FlushInterval = intercept, -1
	proxy.Transport = &http.Transport{MaxIdleConnsPerHost: 256, DisableCompression: true}
	proxy.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	return httptest.NewServer(proxy)
}
