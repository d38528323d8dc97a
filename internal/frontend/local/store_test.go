package local

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	_ "github.com/kvd-io/kvd/internal/test/testenv"
)

func TestOnlyTheEndpointSelectsACache(t *testing.T) {
	for _, tt := range []struct {
		url string
		// setting is a variable, or "?" for the URL's parameters.
		setting, before, after string
		same                   bool
	}{
		{"s3://b", "AWS_ACCESS_KEY_ID", "A", "B", true},
		{"s3://b", "HOME", "/a", "/b", true},
		{"s3://b", "HTTPS_PROXY", "", "http://proxy", true},
		{"s3://b", "AWS_REGION", "", "us-west-2", true},
		{"s3://b", "AWS_REGION", "", "cn-north-1", false},
		{"s3://b", "AWS_ENDPOINT_URL", "http://a", "http://b", false},
		{"s3://b", "?", "anonymous=false", "anonymous=true", true},
		{"s3://b", "?", "endpoint=http://a", "endpoint=http://a/", true},
		{"gs://b", "STORAGE_EMULATOR_HOST", "", "a", false},
		{"az://c", "AZURE_STORAGE_ACCOUNT_NAME", "one", "two", false},
		{"az://c?account_name=one", "AZURE_STORAGE_KEY", "AAAA", "BBBB", true},
		{"hf://o/m", "HF_TOKEN", "a", "b", true},
		{"hf://o/m", "HF_ENDPOINT", "", "https://mirror", false},
	} {
		t.Run(tt.setting, func(t *testing.T) {
			useAWSConfig(t, "")
			service := func(value string) string {
				if tt.setting == "?" {
					return serviceOf(t, tt.url+"?"+value)
				}
				t.Setenv(tt.setting, value)
				return serviceOf(t, tt.url)
			}
			require.Equal(t, tt.same, service(tt.before) == service(tt.after))
		})
	}
}

func serviceOf(t *testing.T, url string) string {
	store, _, err := resolveStore(url, false)
	require.NoError(t, err)
	return store.Service
}

func useAWSConfig(t *testing.T, text string) {
	file := filepath.Join(t.TempDir(), "config")
	require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
	t.Setenv("AWS_CONFIG_FILE", file)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	for _, name := range []string{"AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_PROFILE"} {
		t.Setenv(name, "") // which restores it afterwards
		require.NoError(t, os.Unsetenv(name))
	}
}

func TestUnknownFileSystemsCountAsShared(t *testing.T) {
	for path := range candidates("/proc", Store{}) {
		require.True(t, OnThisHost(path))
		require.False(t, OnThisHost(path+"0"))
		require.False(t, OnThisHost(strings.TrimSuffix(path, hostSuffix("/proc"))), "the server of the file system")
		break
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

func TestServiceIsTheEndpointOfTheProfile(t *testing.T) {
	useAWSConfig(t, `
[profile other]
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
`)
	for profile, want := range map[string]string{"plain": "http://a", "ignored": "", "nested": "http://b", "other": ""} {
		t.Setenv("AWS_PROFILE", profile)
		require.Equal(t, want, serviceOf(t, "s3://b"), profile)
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
