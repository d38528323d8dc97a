package s3gateway

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3api/controllers"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// bucketBackend implements backend.Backend. Its state is the request in each call's context.
type bucketBackend struct{ backend.BackendUnsupported }

// GetObjectLockConfiguration is called by the controllers before each write.
func (bucketBackend) GetObjectLockConfiguration(context.Context, string) ([]byte, error) {
	return nil, s3err.GetAPIError(s3err.ErrObjectLockConfigurationNotFound)
}

func (bucketBackend) ListBuckets(
	ctx context.Context, in s3response.ListBucketsInput,
) (s3response.ListAllMyBucketsResult, error) {
	r := requestOf(ctx)
	out := s3response.ListAllMyBucketsResult{Owner: s3response.CanonicalUser{ID: in.Owner}, Prefix: in.Prefix}
	namespaces, err := r.clients.namespaces(r.ctx, r.token)
	var buckets []s3response.ListAllMyBucketsEntry
	for _, ns := range namespaces {
		if !strings.HasPrefix(ns.Name, in.Prefix) || ns.Name <= in.ContinuationToken {
			continue
		}
		if strings.Contains(ns.Name, revisionSeparator) {
			continue // as a bucket, this name means a revision
		}
		if ns.Evict {
			continue
		}
		if core.IsURL(ns.Name) {
			continue // a URL becomes a bucket only once an operator names it
		}
		if len(buckets) > 0 && len(buckets) == int(in.MaxBuckets) {
			out.ContinuationToken = buckets[len(buckets)-1].Name
			break
		}
		// Namespaces have no creation time, but clients require one.
		buckets = append(buckets, s3response.ListAllMyBucketsEntry{Name: ns.Name, CreationDate: time.Unix(0, 0)})
	}
	out.Buckets.Bucket = buckets
	return out, err
}

func (bucketBackend) HeadBucket(ctx context.Context, in *s3.HeadBucketInput) (*s3.HeadBucketOutput, error) {
	return &s3.HeadBucketOutput{}, checkBucket(requestOf(ctx), *in.Bucket)
}

// confirmTimeout is how long checkBucket waits for a quorum.
const confirmTimeout = time.Second

// checkBucket returns nil if the bucket exists and the caller has access to it.
func checkBucket(r *request, name string) error {
	c, err := r.bucket(name)
	if err != nil || c.Revision() != "" {
		return err
	}
	// The client may have been dialed before its namespace was dropped or its token revoked.
	ctx, cancel := context.WithTimeout(r.ctx, confirmTimeout)
	defer cancel()
	namespaces, err := r.clients.namespaces(ctx, r.token)
	switch {
	case core.Retryable(err): // this needs a quorum, but the reads that follow may not
		return nil
	case err == nil && !slices.ContainsFunc(namespaces, func(ns admin.Namespace) bool { return ns.Name == name }):
		return kvd.ErrUnknownNamespace
	}
	return err
}

// createBucket creates nothing. It exists because rclone and others create a bucket before they
// write to it, and continue if it is there already.
func createBucket(_ api, c fiber.Ctx) (*controllers.Response, error) {
	name := c.Params("bucket")
	err := checkBucket(requestOf(c.RequestCtx()), name)
	switch {
	case err == nil:
		return nil, s3err.GetBucketErr(s3err.ErrBucketAlreadyOwnedByYou, name)
	case errors.Is(err, kvd.ErrUnknownNamespace):
		return nil, apiError(http.StatusNotImplemented, "NotImplemented",
			"Buckets are namespaces; create one with kvctl namespace create.")
	}
	return nil, err
}
