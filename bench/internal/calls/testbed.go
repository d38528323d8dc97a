package calls

import (
	"context"
	"os"
	"path/filepath"
	"strings"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/client"
	_ "github.com/kvd-io/kvd/client/local" // for a client without a cluster
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// A backend is where kvd keeps the files of a scenario.
type backend int

const (
	clusterAndBucket backend = iota
	bucketAlone
	clusterAlone
)

// A testbed is what the trials of a scenario share.
type testbed struct {
	*harness.Run
	contents  *s3test.Memory
	bucket    *s3test.Server // nil if the tools store the files themselves
	endpoints []string       // nil without a cluster
	trials    int            // the number that have been planned
	// flush waits until a cluster has finished the work that earlier calls have left.
	flush func(context.Context) error
}

// newTestbed starts the bucket and the cluster that a backend has, and names them in the environment, which
// all tools inherit.
func newTestbed(ctx context.Context, r *harness.Run, backend backend) (*testbed, error) {
	if err := r.RequireDisk(); err != nil {
		return nil, err
	}
	b := &testbed{Run: r, flush: func(context.Context) error { return nil }}
	b.setenv("AWS_ACCESS_KEY_ID", harness.MinIOKey)
	b.setenv("AWS_SECRET_ACCESS_KEY", harness.MinIOKey)
	b.setenv("AWS_REGION", region)
	b.setenv("AWS_CONFIG_FILE", os.DevNull)
	b.setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	b.setenv("AWS_EC2_METADATA_DISABLED", "true")
	b.setenv("KVD_CACHE_DIR", filepath.Join(r.Dir, "cache"))
	b.setenv("PATH", filepath.Dir(r.Program("kvd"))+string(filepath.ListSeparator)+os.Getenv("PATH"))
	var nodeArgs []string
	if backend != clusterAlone {
		b.contents = new(s3test.Memory)
		b.bucket = r.StartBucket(b.contents)
		b.setenv("AWS_ENDPOINT_URL", b.bucket.URL)
		nodeArgs = []string{"--store=" + harness.BucketURL + "?endpoint=" + b.bucket.URL}
	}
	if backend == bucketAlone {
		// The local cache is a process of its own, which would outlive the tools.
		r.Cleanup(func() {
			if err := harness.RunQuietly(context.WithoutCancel(ctx), r.Program("kvd"), "clean"); err != nil {
				r.Logf("stop the local cache: %v", err)
			}
		})
		return b, nil
	}
	nodes, err := r.StartKVD(ctx, nodeArgs...)
	if err != nil {
		return nil, err
	}
	b.endpoints = nodes.Addresses
	b.setenv("KVD_ENDPOINTS", strings.Join(b.endpoints, ","))
	return b, nil
}

// dial returns a client of rootURL, through the cluster if there is one.
func (b *testbed) dial(ctx context.Context) (*client.Client, error) {
	c, err := client.Dial(ctx, client.Config{Endpoints: b.endpoints, Namespace: rootURL, Writable: true})
	if err != nil {
		return nil, err
	}
	b.Cleanup(func() { _ = c.Close() })
	return c, nil
}

// setenv sets a variable until the run ends. Neither call can fail with these names.
func (b *testbed) setenv(name, value string) {
	if old, ok := os.LookupEnv(name); ok {
		b.Cleanup(func() { _ = os.Setenv(name, old) })
	} else {
		b.Cleanup(func() { _ = os.Unsetenv(name) })
	}
	_ = os.Setenv(name, value)
}

func (b *testbed) requests() int64 {
	if b.bucket == nil {
		return 0
	}
	return b.bucket.Counts().Requests()
}
