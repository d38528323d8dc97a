// Package minio runs MinIO on loopback, as a real S3 server for tests.
package minio

import (
	"context"
	"crypto/sha256"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/smithy-go/encoding/httpbinding"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

// The server starts with one bucket. Anyone may read it, and these credentials may do anything.
const (
	Bucket    = "datasets"
	AccessKey = "test-writer-key"
	SecretKey = "test-writer-secret"
)

const publicPolicy = `{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*",
	"Action": ["s3:GetObject", "s3:ListBucket"], "Resource": ["arn:aws:s3:::` + Bucket +
	`", "arn:aws:s3:::` + Bucket + `/*"]}]}`

// Server is a running MinIO process.
type Server struct {
	*daemon.Process
	Endpoint string // http://HOST:PORT
}

// KMSKey is the name of the key with which the server can encrypt objects.
const KMSKey = "key"

// Start runs the minio program from PATH with its data in dir, and waits until Bucket exists.
func Start(ctx context.Context, dir string) (*Server, error) {
	port, err := ports.Take("127.0.0.1", 1)
	if err != nil {
		return nil, err
	}
	address := fmt.Sprint("127.0.0.1:", port[0])
	command := []string{"minio", "server", "--quiet", "--address", address, filepath.Join(dir, "data")}
	env := []string{
		"HOME=" + dir, "MINIO_ROOT_USER=" + AccessKey, "MINIO_ROOT_PASSWORD=" + SecretKey,
		"MINIO_BROWSER=off", "MINIO_UPDATE=off",
		"MINIO_KMS_SECRET_KEY=" + KMSKey + ":" + strings.Repeat("A", 43) + "=",
	}
	s := &Server{Endpoint: "http://" + address}
	s.Process, err = daemon.Serve(ctx, dir, env, command, func(ctx context.Context) error {
		_ = s.put(ctx, "/"+Bucket, "") // creates the bucket unless it exists
		return s.put(ctx, "/"+Bucket+"?policy", publicPolicy)
	})
	if err != nil {
		return nil, fmt.Errorf("start MinIO, which make test-stores installs: %w", err)
	}
	return s, nil
}

// CreateBucket adds a private bucket.
func (s *Server) CreateBucket(ctx context.Context, name string) error {
	return s.put(ctx, "/"+name, "")
}

// SetQuota limits the bucket to the given size in bytes. Zero removes the limit.
func (s *Server) SetQuota(ctx context.Context, size int64) error {
	return s.put(ctx, "/minio/admin/v3/set-bucket-quota?bucket="+Bucket,
		fmt.Sprintf(`{"size": %d, "quota": %[1]d, "quotatype": "hard"}`, size))
}

// KeepVersions turns on versioning in the bucket.
func (s *Server) KeepVersions(ctx context.Context) error {
	return s.put(ctx, "/"+Bucket+"?versioning",
		"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
}

func objectPath(key string) string { return httpbinding.EscapePath("/"+Bucket+"/"+key, false) }

// Put creates or replaces an object.
func (s *Server) Put(ctx context.Context, key string, data []byte) error {
	return s.put(ctx, objectPath(key), string(data))
}

// Delete deletes an object.
func (s *Server) Delete(ctx context.Context, key string) error {
	_, err := s.do(ctx, http.MethodDelete, objectPath(key), "")
	return err
}

// Expire removes the noncurrent versions of an object, as a lifecycle rule does.
func (s *Server) Expire(ctx context.Context, key string) error {
	body, err := s.do(ctx, http.MethodGet, "/"+Bucket+"?versions&prefix="+httpbinding.EscapePath(key, true), "")
	if err != nil {
		return err
	}
	var listing struct {
		Version []struct {
			Key      string
			ID       string `xml:"VersionId"`
			IsLatest bool
		}
	}
	if err := xml.Unmarshal(body, &listing); err != nil {
		return err
	}
	for _, v := range listing.Version {
		if v.Key != key || v.IsLatest {
			continue
		}
		if _, err := s.do(ctx, http.MethodDelete, objectPath(key)+"?versionId="+v.ID, ""); err != nil {
			return err
		}
	}
	return nil
}

func (s *Server) put(ctx context.Context, path, body string) error {
	_, err := s.do(ctx, http.MethodPut, path, body)
	return err
}

// do sends a signed request to an escaped path, and returns the body of the response.
func (s *Server) do(ctx context.Context, method, path, body string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, s.Endpoint+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	sum := fmt.Sprintf("%x", sha256.Sum256([]byte(body)))
	req.Header.Set("X-Amz-Content-Sha256", sum)
	credentials := aws.Credentials{AccessKeyID: AccessKey, SecretAccessKey: SecretKey}
	signer := v4.NewSigner(func(o *v4.SignerOptions) { o.DisableURIPathEscaping = true })
	if err := signer.SignHTTP(ctx, credentials, req, sum, "s3", "us-east-1", time.Now()); err != nil {
		return nil, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	message, err := io.ReadAll(resp.Body)
	if resp.StatusCode >= http.StatusMultipleChoices {
		return nil, fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, message)
	}
	return message, err
}
