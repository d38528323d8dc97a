package cloud

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestOptInRegion(t *testing.T) {
	url, _, _ := startSignedS3(t, s3test.Faults{Region: "af-south-1"})
	testRegion(t, newFixture(t, subject{url: url + "&region=af-south-1", wrongRegionURL: url}, "region"))
}

func TestRegionOfTheInstance(t *testing.T) {
	const instance, fallback = "us-gov-west-1", "us-east-1"
	for name, c := range map[string]struct {
		parameters, variables, config string
		unanswered                    bool
		want                          string
	}{
		"no region":            {want: instance},
		"no answer":            {unanswered: true, want: fallback},
		"disabled":             {variables: "AWS_EC2_METADATA_DISABLED=true", want: fallback},
		"region in the URL":    {parameters: "?region=a", want: "a"},
		"region in a variable": {variables: "AWS_DEFAULT_REGION=a", want: "a"},
		"region in a profile":  {config: "[default]\nregion = a", want: "a"},
		"endpoint in the URL":  {parameters: "?endpoint=" + minioEndpoint, want: fallback},
		"endpoint in a file":   {config: "[default]\n" + minioSetting, want: fallback},
	} {
		t.Run(name, func(t *testing.T) {
			var asked atomic.Bool
			server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				asked.Store(true)
				switch {
				case c.unanswered:
					panic(http.ErrAbortHandler)
				case r.Method == http.MethodPut:
					w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "60")
					fmt.Fprint(w, "token")
				default:
					fmt.Fprintf(w, `{"region": %q}`, instance)
				}
			}))
			server.Config.SetKeepAlivesEnabled(false) // See instanceCredentials.
			server.Start()
			defer server.Close()
			useHome(t)(".aws/config", c.config)
			t.Setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", server.URL)
			t.Setenv("AWS_EC2_METADATA_DISABLED", "false")
			setVariables(t, c.variables)
			testutil.Bubble(t, func(t *testing.T) {
				a, err := Resolve("s3://bucket" + c.parameters)
				require.NoError(t, err)
				require.Equal(t, c.want, a.S3.Region)
			})
			require.Equal(t, c.want == instance || c.unanswered, asked.Load())
		})
	}
}

func TestDescribesEC2(t *testing.T) {
	const vendor = "devices/virtual/dmi/id/sys_vendor"
	require.True(t, describesEC2(fstest.MapFS{vendor: {Data: []byte("Amazon EC2\n")}}))
	require.True(t, describesEC2(fstest.MapFS{"hypervisor/uuid": {Data: []byte("ec2e1916-9099\n")}}))
	require.False(t, describesEC2(fstest.MapFS{vendor: {Data: []byte("Google\n")}}))
	require.False(t, describesEC2(fstest.MapFS{}))
}
