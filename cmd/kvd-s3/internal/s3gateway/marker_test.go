package s3gateway

import (
	"fmt"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A pager returns the keys of the page at a marker, and the marker of the next page, or nil.
type pager func(e *endpoint, bucket string, marker *string) (keys []string, next *string)

const keysPerPage = 250

var pagers = map[string]pager{
	"v1": func(e *endpoint, bucket string, marker *string) (keys []string, next *string) {
		in := &s3.ListObjectsInput{Bucket: &bucket, Marker: marker, MaxKeys: aws.Int32(keysPerPage)}
		out, err := e.ListObjects(e.t.Context(), in)
		require.NoError(e.t, err)
		for _, o := range out.Contents {
			keys = append(keys, *o.Key)
		}
		return keys, out.NextMarker
	},
	"v2": func(e *endpoint, bucket string, marker *string) (keys []string, next *string) {
		in := &s3.ListObjectsV2Input{Bucket: &bucket, ContinuationToken: marker, MaxKeys: aws.Int32(keysPerPage)}
		out, err := e.ListObjectsV2(e.t.Context(), in)
		require.NoError(e.t, err)
		for _, o := range out.Contents {
			keys = append(keys, *o.Key)
		}
		return keys, out.NextContinuationToken
	},
}

func putNumbered(c *cluster, n int) (keys []string) {
	for i := range n {
		keys = append(keys, fmt.Sprintf("%05d", i))
		c.objects.Put(keys[i], nil)
	}
	return keys
}

func TestPagesOfAnUnsortedOriginShareScans(t *testing.T) {
	const requestsPerScan = 4
	for name, list := range pagers {
		t.Run(name, func(t *testing.T) {
			c := startCluster(t, false)
			want := putNumbered(c, 1000*requestsPerScan)
			c.origin.SetFaults(s3test.Faults{Unordered: true})
			gateways := []*endpoint{c.serve(t, Config{}), c.serve(t, Config{})}
			list(gateways[0], "cache", nil) // the node learns the order

			before := c.origin.Counts().Lists
			got, next := list(gateways[0], "cache", nil)
			for i := 1; next != nil; i++ {
				e := gateways[i%len(gateways)]
				var keys []string
				keys, next = list(e.as(e.credentials), "cache", next) // on a new connection
				got = append(got, keys...)
			}
			require.Equal(t, want, got)
			require.LessOrEqual(t, c.origin.Counts().Lists-before, int64(2*len(gateways)*requestsPerScan))

			c.objects.Put("02000+", nil)
			keys, _ := list(gateways[0], "cache", aws.String("01999"))
			require.Contains(t, keys, "02000+", "a listing that starts at a key is a new one")
		})
	}
}

func TestEachPageSeesEarlierChanges(t *testing.T) {
	const added = "00300+" // on the second page
	for name, test := range map[string]struct {
		unsorted bool
		write    func(*cluster, *endpoint)
	}{
		"in a sorted bucket": {write: func(c *cluster, _ *endpoint) { c.objects.Put(added, nil) }},
		"through the cluster": {
			unsorted: true,
			write:    func(_ *cluster, e *endpoint) { require.NoError(e.t, e.put("runs", added, nil)) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := startNode(t, false)
			c.create(t, admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true})
			putNumbered(c, 1500)
			c.origin.SetFaults(s3test.Faults{Unordered: test.unsorted})
			e := c.serve(t, Config{})
			_, next := pagers["v2"](e, "runs", nil)
			test.write(c, e)
			keys, _ := pagers["v2"](e, "runs", next)
			require.Contains(t, keys, added)
		})
	}
}

func TestScanMayOutlastTheStallTimeout(t *testing.T) {
	testutil.Slow(t)
	const stallTimeout = 1500 * time.Millisecond
	c := startCluster(t, false)
	want := putNumbered(c, 6000)
	c.origin.SetFaults(s3test.Faults{Unordered: true})
	pagers["v2"](c.serve(t, Config{}), "cache", nil) // the node learns the order

	c.origin.SetFaults(s3test.Faults{Unordered: true, Latency: stallTimeout / 5})
	keys, _ := pagers["v2"](c.serve(t, Config{StallTimeout: stallTimeout}), "cache", nil)
	require.Equal(t, want[:keysPerPage], keys)
}
