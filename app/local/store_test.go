package local

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestIdentity(t *testing.T) {
	const keys = "[default]\naws_access_key_id = A\naws_secret_access_key = a\n"
	const role = "[default]\nrole_arn = r\nsource_profile = base\n[base]\naws_access_key_id = "
	const temporary = "[default]\naws_session_token = t\naws_access_key_id = "
	for _, tt := range []struct {
		url string
		// setting is a variable, a file in the home, or "?" for the URL's parameters.
		setting, before, after string
		same                   bool
	}{
		{"s3://b", "AWS_ACCESS_KEY_ID", "A", "B", false},
		{"s3://b", "AWS_SECRET_ACCESS_KEY", "a", "wrong", false},
		{"s3://b", "AWS_SESSION_TOKEN", "a", "b", false},
		{"s3://b", "AWS_PROFILE", "", "other", false},
		{"s3://b", "AWS_ENDPOINT_URL", "http://a", "http://b", false},
		{"s3://b", "AWS_REGION", "", "us-west-2", true},
		{"s3://b", "HF_TOKEN", "a", "b", true},
		{"s3://b", "?", "anonymous=false", "anonymous=true", false},
		{"s3://b", "?", "region=r&profile=p", "profile=p&region=r", true},
		{"s3://b", ".aws/credentials", keys, keys + "aws_secret_access_key = b\n", false},
		{"s3://b", ".aws/credentials", keys, keys + "[other]\naws_access_key_id = B\n", true},
		{"s3://b", ".aws/credentials", temporary + "A", temporary + "B", false},
		{"s3://b", ".aws/credentials", role + "A", role + "B", false},
		{"s3://b?profile=p", ".aws/config", "[profile p]\nsso_role_name = a", "[profile p]\nsso_role_name = b", false},
		{"gs://b", ".config/gcloud/application_default_credentials.json", "a", "b", false},
		{"az://c", "AZURE_STORAGE_KEY", "a", "b", false},
		{"hf://o/m", ".cache/huggingface/token", "a", "b", false},
		{"hf://o/m", "HF_TOKEN", "a", "b", false},
		{"hf://o/m", "HF_HUB_OFFLINE", "", "1", true},
	} {
		t.Run(tt.setting, func(t *testing.T) {
			home := t.TempDir()
			t.Setenv("HOME", home)
			for _, name := range []string{"XDG_CACHE_HOME", "HF_HOME", "HF_TOKEN", "AWS_PROFILE", "AWS_CONFIG_FILE"} {
				t.Setenv(name, "")
			}
			identity := func(value string) string {
				url := tt.url
				switch tt.setting[0] {
				case '?':
					url += "?" + value
				case '.':
					file := filepath.Join(home, tt.setting)
					require.NoError(t, os.MkdirAll(filepath.Dir(file), 0o700))
					require.NoError(t, os.WriteFile(file, []byte(value), 0o600))
				default:
					t.Setenv(tt.setting, value)
				}
				store, err := StoreOf(url)
				require.NoError(t, err)
				return store.Identity
			}
			require.Equal(t, tt.same, identity(tt.before) == identity(tt.after))
		})
	}
}

func TestLocationIgnoresSpelling(t *testing.T) {
	dir := t.TempDir()
	link := filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink(dir, link))
	require.Equal(t, LocationOf("file://"+dir), LocationOf("file://"+link+"/?strict=true"))
	require.Equal(t, LocationOf("file://"+dir+"/missing"), LocationOf("file://"+link+"/missing"))
	require.Equal(t, LocationOf("s3://b/p?endpoint=http://h"), LocationOf("s3://b/p/?region=r&endpoint=http://H/"))
}

func TestLocationHasTheEndpointOfTheProfile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "config")
	t.Setenv("AWS_CONFIG_FILE", file)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	t.Setenv("AWS_ENDPOINT_URL", "")
	t.Setenv("AWS_ENDPOINT_URL_S3", "")
	require.NoError(t, os.WriteFile(file, []byte(`
[profile plain]
endpoint_url = http://a
[profile ignored]
endpoint_url = http://a
ignore_configured_endpoint_urls = true
[profile nested]
endpoint_url = http://a
services = mine
[services mine]
s3 =
  endpoint_url = http://b
sts =
  endpoint_url = http://c
`), 0o600))
	for profile, want := range map[string]string{"plain": "http://a", "ignored": "", "nested": "http://b", "other": ""} {
		t.Setenv("AWS_PROFILE", profile)
		require.Equal(t, want, LocationOf("s3://b").Endpoint, profile)
	}
}

func TestIsLockedIgnoresOtherCallers(t *testing.T) {
	dir, err := CreateDir(filepath.Join(t.TempDir(), "node"))
	require.NoError(t, err)
	require.False(t, IsLocked(dir.Path))
	require.Empty(t, Entries(dir.Path, ""))
	require.NoError(t, dir.TryLock())
	require.True(t, IsLocked(dir.Path))
	require.NoError(t, dir.Close())

	// This is what a concurrent call holds.
	lock, err := os.Open(filepath.Join(dir.Path, lockName))
	require.NoError(t, err)
	require.NoError(t, syscall.Flock(int(lock.Fd()), syscall.LOCK_SH))
	require.False(t, IsLocked(dir.Path))
	require.NoError(t, lock.Close())
}
