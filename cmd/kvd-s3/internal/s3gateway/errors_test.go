package s3gateway

import (
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// Loaders skip an object after status 403 or 404, and retry after 503.
func TestOriginFaultStatus(t *testing.T) {
	t.Parallel()
	c := startCluster(t, false)
	c.objects.Put("key", []byte("data"))
	patient := c.serve(t, Config{})
	impatient := c.serve(t, Config{StallTimeout: 100 * time.Millisecond})
	requireStatus := func(e *endpoint, want int) {
		for _, request := range []string{"HEAD /key", "GET /key", "GET ?list-type=2", "GET ?list-type=2&delimiter=%2F"} {
			method, path, _ := strings.Cut(request, " ")
			status, body := send(t, e.request(time.Now(), method, "/cache"+path, nil))
			require.Equal(t, want, status, body)
		}
	}
	c.origin.SetFaults(s3test.Faults{Failure: s3test.Denied})
	requireStatus(patient, http.StatusForbidden)

	// Once the bucket has served a request, a denial may pass too.
	c.origin.SetFaults(s3test.Faults{})
	c.objects.Put("first", []byte("data"))
	patient.requireObject("cache", "first", []byte("data"))
	for _, failure := range s3test.ReadFailures {
		c.origin.SetFaults(s3test.Faults{Failure: failure})
		requireStatus(impatient, http.StatusServiceUnavailable)
	}
	c.origin.SetFaults(s3test.Faults{})
	requireStatus(patient, http.StatusOK)
}

// A cluster can be replaced by an incompatible one while the gateway runs.
func TestVersionErrorIsNotRetried(t *testing.T) {
	err := compat.CheckProtocol("the client", compat.Only(1), "the cluster", compat.Only(2))
	response := toS3Error(err).BaseError()
	require.Equal(t, http.StatusBadRequest, response.HTTPStatusCode)
	require.Equal(t, err.Error(), response.Description)
}

func TestListingFailsAtAnInvalidName(t *testing.T) {
	t.Parallel()
	c := startCluster(t, false)
	for _, key := range []string{"bad/a//b", "bad/c", "good/a"} {
		c.objects.Put(key, nil)
	}
	e := c.serve(t, Config{})
	for _, in := range []s3.ListObjectsV2Input{{}, {Prefix: new("bad/")}, {Prefix: new("bad/a/"), Delimiter: new("/")}} {
		in.Bucket = new("cache")
		_, err := e.ListObjectsV2(t.Context(), &in)
		requireCode(t, "InvalidObjectName", err)
		require.ErrorContains(t, err, "bad/a//")
	}
	require.Equal(t, []string{"good/a"}, e.keys(&s3.ListObjectsV2Input{Bucket: new("cache"), Prefix: new("good/")}))
}

func TestSkippedNamesAreReported(t *testing.T) {
	t.Parallel()
	c := startCluster(t, false)
	c.objects.Put("good", nil)
	c.objects.Put("Icon\r", nil)
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	defer log.Close()
	g := c.newGateway(t, Config{SkipInvalid: true})
	g.log = slog.New(slog.NewTextHandler(log, nil))
	e := serve(t, g)
	require.Equal(t, []string{"good"}, e.keys(&s3.ListObjectsV2Input{Bucket: new("cache")}))
	for query, count := range map[string]string{"": "1", "?list-type=2": "1", "?prefix=good": ""} {
		resp, err := http.DefaultClient.Do(e.request(time.Now(), "GET", "/cache"+query, nil))
		require.NoError(t, err)
		status, body := readResponse(t, resp)
		require.Equal(t, http.StatusOK, status, body)
		require.Equal(t, count, resp.Header.Get("X-Kvd-Skipped-Count"), query)
		require.Equal(t, count != "", strings.Contains(resp.Header.Get("X-Kvd-Skipped-Example"), "Icon"), query)
	}
	text, err := os.ReadFile(log.Name())
	require.NoError(t, err)
	require.Contains(t, string(text), "Icon")
}

func TestTenantGetsTheRequestIDButNotTheMessage(t *testing.T) {
	t.Parallel()
	c := startNode(t, false)
	c.create(t, admin.NamespaceSpec{Name: "cache", Origin: "s3://data", Writable: true})
	e := c.serve(t, Config{})
	sdk := c.dial(t, "cache")
	seen := map[string]any{}

	c.origin.SetFaults(s3test.Faults{Failure: s3test.Echo})
	_, seen["get"] = e.get("cache", "key")
	_, seen["list"] = send(t, e.request(time.Now(), "GET", "/cache?list-type=2", nil))
	_, seen["stat"] = sdk.Stat(t.Context(), []byte("key"))
	_, seen["revision"] = sdk.At(t.Context(), "")

	c.origin.SetFaults(s3test.Faults{Failure: s3test.Echo, Suffix: "key"})
	defer c.origin.SetFaults(s3test.Faults{})
	_, err := sdk.Put(t.Context(), []byte("key"), []byte("data"))
	require.NoError(t, err)
	seen["flush"] = sdk.Flush(t.Context(), nil, nil)
	report, err := c.admin.Report(t.Context())
	require.NoError(t, err)
	seen["health"] = []any{report.Nodes[0].Status, report.Nodes[0].Backlogs}

	for call, result := range seen {
		require.Contains(t, fmt.Sprint(result), "AccessDenied (request ID "+s3test.EchoRequestID, call)
		require.NotContains(t, fmt.Sprint(result), s3test.EchoReason, call)
	}
}
