//go:build e2e

package mount

import (
	"io"
	"net/http"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestFilesKeepTheirIdentityAndAttributes(t *testing.T) {
	ctx := t.Context()
	attributes := http.Header{
		"Content-Type":                                {"text/csv"},
		"Content-Encoding":                            {"br"},
		"X-Amz-Meta-Owner":                            {"vision"},
		"X-Amz-Server-Side-Encryption":                {"aws:kms"},
		"X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id": {"arn:aws:kms:key"},
		"X-Amz-Storage-Class":                         {"STANDARD_IA"},
		"X-Amz-Tagging":                               {"spool=raw"},
	}
	data := random(3 * mib)
	bucket := &s3test.Memory{}
	for _, key := range []string{"touched", "a", "appended", "modified"} {
		bucket.PutWithHeader(key, []byte(data), attributes)
	}
	origin := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	defer origin.Close()
	spec := admin.NamespaceSpec{Origin: "s3://bucket", Writable: true, DirtyLimit: 8 * mib}
	ns := ownCluster(t, 1, "--store="+origin.BucketURL("bucket")).namespace(t, spec)
	m := ns.mount()

	before := origin.Counts()
	shell(t, m.dir, "touch -d 2001-01-01 touched")
	require.NoError(t, ns.Flush(ctx, nil, nil))
	require.Equal(t, before.Puts, origin.Counts().Puts)
	info, err := ns.Stat(ctx, []byte("touched"), core.WithAttributes())
	require.NoError(t, err)
	require.Less(t, info.ModTime.Year(), 2002)
	require.Equal(t, "text/csv", info.ContentType)

	open, err := os.Open(m.path("a"))
	require.NoError(t, err)
	defer open.Close()
	shell(t, m.dir, "mv a b; mv b renamed")
	require.NoError(t, ns.Flush(ctx, nil, nil))
	require.Equal(t, before.Bytes, origin.Counts().Bytes)
	require.Less(t, origin.Counts().BytesIn-before.BytesIn, int64(4096))
	read, err := io.ReadAll(open)
	require.NoError(t, err)
	requireSame(t, data, string(read))

	shell(t, m.dir, "echo more >>appended; echo x | dd of=modified seek=1 conv=notrunc status=none")
	require.NoError(t, ns.Flush(ctx, nil, nil))
	for _, key := range []string{"touched", "renamed"} {
		obj, _ := bucket.Get(key)
		require.Subset(t, obj.Header, attributes, key)
	}
	afterEdit := attributes.Clone()
	afterEdit.Del("X-Amz-Meta-Owner")
	for _, key := range []string{"appended", "modified"} {
		obj, _ := bucket.Get(key)
		require.Subset(t, obj.Header, afterEdit, key)
		require.NotContains(t, obj.Header, "X-Amz-Meta-Owner", key)
	}

	// A log stays open while it is evicted and the namespace is listed.
	log, err := os.OpenFile(m.path("log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	require.NoError(t, err)
	defer log.Close()
	_, err = log.WriteString("one\n")
	require.NoError(t, err)
	require.NoError(t, log.Sync())
	require.NoError(t, ns.Flush(ctx, nil, nil))
	_, err = log.WriteString("two\n")
	require.NoError(t, err)
	writeFile(t, m.path("checkpoint"), random(9*mib))
	require.NoError(t, ns.Flush(ctx, nil, nil))
	testutil.Eventually(t, "the log to be evicted", func() bool {
		info, err := ns.Stat(ctx, []byte("log"))
		return err == nil && info.Digest == [16]byte{}
	})
	_, err = ns.Listing(ctx, nil)
	require.NoError(t, err)
	require.NoError(t, log.Close())
	require.NoError(t, ns.Flush(ctx, nil, nil))
	obj, _ := bucket.Get("log")
	require.Equal(t, "one\ntwo\n", string(obj.Bytes()))
}
