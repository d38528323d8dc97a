//go:build conformance

package s3gateway

import (
	"fmt"
	"maps"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/tests/integration"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// groups are the prefixes of the suite's tests for what the gateway implements.
var groups = []string{
	"Authentication", "PresignedAuth", "SignedStreamingPayload", "SignedStreamingPayloadTrailer",
	"UnsignedStreamingPayloadTrailer", "UnsignedStreaminPayloadTrailer",
	"GetObject", "HeadObject", "PutObject", "CopyObject", "DeleteObject", "DeleteObjects",
	"ListObjects", "ListObjectsV2", "ListBuckets", "HeadBucket", "GetBucketLocation",
	"CreateMultipartUpload", "UploadPart", "UploadPartCopy", "CompleteMultipartUpload", "CompletedMultipartUpload",
	"AbortMultipartUpload", "ListParts", "ListMultipartUploads",
}

// TestConformance runs versitygw's integration suite. The tests in testdata/exceptions.txt must
// fail, so that the list stays accurate.
func TestConformance(t *testing.T) {
	t.Setenv("AWS_CA_BUNDLE", "") // the suite's HTTP client does not support it
	c := startCluster(t, true)
	g := c.newGateway(t, Config{})
	g.app.Server().Handler = manageBuckets(t, c.admin, g.app.Handler())
	e := serve(t, g)
	conf := integration.NewS3Conf(
		integration.WithEndpoint("http://"+e.addr), integration.WithRegion("us-east-1"),
		integration.WithAccess(e.credentials.AccessKey), integration.WithSecret(e.credentials.SecretKey),
	)

	exceptions := readExceptions(t)
	tests := integration.GetIntTests()
	for _, name := range slices.Sorted(maps.Keys(tests)) {
		group, _, _ := strings.Cut(name, "_")
		if !slices.Contains(groups, group) && !strings.HasSuffix(name, "_not_implemented") {
			continue
		}
		reason, excepted := exceptions[name]
		delete(exceptions, name)
		t.Run(name, func(t *testing.T) {
			dropNamespaces(t, c.admin)
			err := runRecovering(tests[name], conf)
			if excepted {
				require.Error(t, err, "the test passes, but is listed under: %s", reason)
			} else {
				require.NoError(t, err)
			}
		})
	}
	require.Empty(t, exceptions, "exceptions that name no test")
}

// runRecovering turns a panic into an error. The suite dereferences fields that it expects.
func runRecovering(test integration.IntTest, conf *integration.S3Conf) (err error) {
	defer func() {
		if v := recover(); v != nil {
			err = fmt.Errorf("panic: %v", v)
		}
	}()
	return test(conf)
}

// manageBuckets adds CreateBucket and DeleteBucket, with which every test starts and ends.
func manageBuckets(t *testing.T, a *admin.Client, next fasthttp.RequestHandler) fasthttp.RequestHandler {
	return func(ctx *fasthttp.RequestCtx) {
		next(ctx)
		name := strings.Trim(string(ctx.Path()), "/")
		query := ctx.QueryArgs().String()
		plain := !strings.Contains(name, "/") && (query == "" || strings.HasPrefix(query, "X-Amz-"))
		if !plain || ctx.Response.StatusCode() != http.StatusNotImplemented {
			return
		}
		ctx.Response.Reset()
		if ctx.IsPut() {
			_, err := a.CreateNamespace(t.Context(), admin.NamespaceSpec{Name: name})
			assert.NoError(t, err)
			return
		}
		ctx.SetStatusCode(http.StatusNoContent)
		if a.DropNamespace(t.Context(), name) != nil {
			ctx.SetStatusCode(http.StatusNotFound)
		}
	}
}

// dropNamespaces removes what earlier tests left behind.
func dropNamespaces(t *testing.T, a *admin.Client) {
	namespaces, err := a.Namespaces(t.Context())
	require.NoError(t, err)
	for _, ns := range namespaces {
		if ns.Name != "default" {
			require.NoError(t, a.DropNamespace(t.Context(), ns.Name))
		}
	}
}

// readExceptions returns the reason for each test that is expected to fail.
func readExceptions(t *testing.T) map[string]string {
	data, err := os.ReadFile("testdata/exceptions.txt")
	require.NoError(t, err)
	exceptions := map[string]string{}
	for paragraph := range strings.SplitSeq(string(data), "\n\n") {
		var reason string
		for line := range strings.Lines(paragraph) {
			line = strings.TrimSpace(line)
			if comment, ok := strings.CutPrefix(line, "#"); ok {
				reason += comment
			} else if line != "" {
				require.NotEmpty(t, reason, "%s has no reason", line)
				exceptions[line] = reason
			}
		}
	}
	return exceptions
}
