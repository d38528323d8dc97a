package s3

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

// A server is a bucket and the processes that serve it.
type server struct {
	name        string
	url         string
	credentials aws.Credentials
	pids        []int
	http        *http.Client
	signer      *v4.Signer
}

func newServer(name, url, accessKey, secretKey string, pids ...int) *server {
	return &server{
		name:        name,
		url:         url,
		credentials: aws.Credentials{AccessKeyID: accessKey, SecretAccessKey: secretKey},
		pids:        pids,
		http:        &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: loadConnections}},
		signer:      v4.NewSigner(),
	}
}

func (s *server) String() string { return s.name }

func startGateway(ctx context.Context, r *harness.Run) (*server, error) {
	nodes, err := r.StartKVD(ctx)
	if err != nil {
		return nil, err
	}
	gateway, err := r.Serve(ctx, "kvd-s3", r.Program("kvd-s3"), func(host, port string) []string {
		return []string{"--listen", net.JoinHostPort(host, port), "--endpoints", strings.Join(nodes.Addresses, ",")}
	})
	if err != nil {
		return nil, err
	}
	url := "http://" + gateway.Addresses[0] + "/default/"
	// Without a token, these are the credentials whose signatures kvd-s3 verifies.
	return newServer(harness.KVD, url, "kvd", "kvd-no-secret", slices.Concat(nodes.PIDs, gateway.PIDs)...), nil
}

func startMinIO(ctx context.Context, r *harness.Run) (*server, error) {
	minio, err := r.StartMinIO(ctx)
	if err != nil {
		return nil, err
	}
	s := newServer("MinIO", "http://"+minio.Addresses[0]+"/bench/", harness.MinIOKey, harness.MinIOKey, minio.PIDs...)
	createBucket := func(ctx context.Context) error { return s.put(ctx, "", nil, 0) }
	return s, daemon.WaitReady(ctx, s.name, nil, createBucket)
}

// do sends a signed request. The caller must close the response's body.
func (s *server) do(ctx context.Context, method, path string, body io.Reader, size int64) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, s.url+path, body)
	if err != nil {
		return nil, err
	}
	req.ContentLength = size
	const payload = "UNSIGNED-PAYLOAD"
	req.Header.Set("X-Amz-Content-Sha256", payload)
	if err := s.signer.SignHTTP(ctx, s.credentials, req, payload, "s3", "us-east-1", time.Now()); err != nil {
		return nil, err
	}
	resp, err := s.http.Do(req)
	if err == nil && resp.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(resp.Body)
		return nil, errors.Join(fmt.Errorf("%s: %s %s: %s: %s", s.name, method, path, resp.Status, text), resp.Body.Close())
	}
	return resp, err
}

func (s *server) put(ctx context.Context, key string, body io.Reader, size int64) error {
	resp, err := s.do(ctx, http.MethodPut, key, body, size)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

// get reads an object through buf, which may be nil, and verifies it.
func (s *server) get(ctx context.Context, object dataset.File, buf []byte) error {
	resp, err := s.do(ctx, http.MethodGet, object.Key, nil, 0)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	return object.Verify(0, object.Size, func(w io.Writer) error {
		_, err := io.CopyBuffer(w, resp.Body, buf)
		return err
	})
}

// load stores the objects, and reads them once to warm the server's caches.
func (s *server) load(ctx context.Context, objects []dataset.File) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(loadConnections)
	for _, object := range objects {
		g.Go(func() error {
			if err := s.put(ctx, object.Key, object.Contents(), object.Size); err != nil {
				return err
			}
			return s.get(ctx, object, nil)
		})
	}
	return g.Wait()
}
