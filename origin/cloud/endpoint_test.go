package cloud

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/storeenv"
)

const profilesWithEndpoints = `
[default]
endpoint_url = http://default
[profile public]
region = us-east-1
[profile lab]
endpoint_url = http://all
services = lab
[services lab]
s3 =
  endpoint_url = http://lab
`

// A client and a node with the same environment must find the same endpoint.
func TestClientsFindTheEndpointsOfStores(t *testing.T) {
	config := filepath.Join(t.TempDir(), "config")
	require.NoError(t, os.WriteFile(config, []byte(profilesWithEndpoints), 0o600))
	t.Setenv("AWS_CONFIG_FILE", config)
	for _, c := range []struct{ scheme, variables, want string }{
		{scheme: "s3", want: "default"},
		{scheme: "s3", variables: "AWS_PROFILE=public", want: "s3.amazonaws.com"},
		{scheme: "s3", variables: "AWS_PROFILE=lab", want: "lab"},
		{scheme: "s3", variables: "AWS_PROFILE=lab AWS_ENDPOINT_URL=http://a", want: "a"},
		{scheme: "s3", variables: "AWS_ENDPOINT_URL=http://a AWS_ENDPOINT_URL_S3=http://b", want: "b"},
		{scheme: "s3", variables: "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true", want: "s3.amazonaws.com"},
		{scheme: "gs", variables: "STORAGE_EMULATOR_HOST=a:1", want: "a:1"},
		{scheme: "az", variables: "AZURE_STORAGE_ACCOUNT=lab", want: "lab.blob.core.windows.net"},
		{scheme: "hf", variables: "HF_ENDPOINT=https://mirror", want: "mirror"},
	} {
		t.Run(c.variables, func(t *testing.T) {
			for variable := range strings.FieldsSeq(c.variables) {
				name, value, _ := strings.Cut(variable, "=")
				t.Setenv(name, value)
			}
			store, err := NewStore(c.scheme+"://", Messages{})
			require.NoError(t, err)
			require.Equal(t, c.want, storeenv.Canonical(c.scheme, store.Endpoint))
			require.Equal(t, c.want, storeenv.Canonical(c.scheme, storeenv.Env(os.Getenv).Endpoint(c.scheme)))
		})
	}
}
