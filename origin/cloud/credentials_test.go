package cloud

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMissingCredentialsAreNamed(t *testing.T) {
	isolate(t)
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", t.TempDir()+"/missing")
	t.Setenv("AZURE_TOKEN_CREDENTIALS", "EnvironmentCredential")
	for url, want := range map[string]string{
		"s3://bucket": "no AWS credentials",
		"gs://bucket": "no Google Cloud credentials",
		"abfs://container@account.dfs.core.windows.net": "no Azure credentials",
	} {
		err := open(t, url, "").Check(t.Context())
		require.ErrorIs(t, err, origin.ErrCredentials, url)
		require.ErrorContains(t, err, want)
	}
}

// instanceCredentials returns the AWS credentials of a host that has only the given metadata service.
func instanceCredentials(t *testing.T, service http.HandlerFunc) (got Credentials, err error) {
	server := httptest.NewUnstartedServer(service)
	server.Config.SetKeepAlivesEnabled(false) // An idle connection would stop the bubble's clock for good.
	server.Start()
	defer server.Close()
	isolate(t)
	t.Setenv("AWS_EC2_METADATA_DISABLED", "false")
	t.Setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", server.URL)
	t.Setenv("AWS_REGION", "us-east-1") // so that the service is asked only for credentials
	// The SDK gives the service half a second, which a busy machine can exceed. In a bubble, no time
	// passes while a goroutine waits for a socket.
	testutil.Bubble(t, func(t *testing.T) {
		_, source, resolveErr := resolveS3(nil)
		require.NoError(t, resolveErr)
		got, err = source.Get(t.Context())
	})
	return got, err
}

func TestAbsentInstanceMetadataIsNotRetried(t *testing.T) {
	var requests atomic.Int32
	_, err := instanceCredentials(t, func(http.ResponseWriter, *http.Request) {
		requests.Add(1)
		panic(http.ErrAbortHandler)
	})
	require.Error(t, err)
	require.EqualValues(t, 2, requests.Load(), "one request for each version of the protocol")
}

func TestBusyInstanceMetadataIsRetried(t *testing.T) {
	var failed atomic.Bool
	got, err := instanceCredentials(t, func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Method == http.MethodPut:
			w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "60")
			fmt.Fprint(w, "token")
		case !failed.Swap(true):
			w.WriteHeader(http.StatusServiceUnavailable)
		case strings.HasSuffix(r.URL.Path, "/role"):
			fmt.Fprint(w, `{"Code": "Success", "AccessKeyId": "id", "SecretAccessKey": "secret"}`)
		default:
			fmt.Fprint(w, "role")
		}
	})
	require.NoError(t, err)
	require.Equal(t, "id", got.ID)
}
