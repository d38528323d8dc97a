package localcache

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestOnlyTheEndpointSelectsACache(t *testing.T) {
	for _, tt := range []struct {
		url string
		// setting is a variable, or "?" for the URL's parameters.
		setting, before, after string
		same                   bool
	}{
		{url: "s3://b", setting: "AWS_ACCESS_KEY_ID", before: "A", after: "B", same: true},
		{url: "s3://b", setting: "HOME", before: "/a", after: "/b", same: true},
		{url: "s3://b", setting: "HTTPS_PROXY", after: "http://proxy", same: true},
		{url: "s3://b", setting: "AWS_REGION", after: "us-west-2", same: true},
		{url: "s3://b", setting: "AWS_REGION", after: "cn-north-1", same: false},
		{url: "s3://b", setting: "AWS_ENDPOINT_URL", before: "http://a", after: "http://b", same: false},
		{url: "s3://b", setting: "?", before: "anonymous=false", after: "anonymous=true", same: true},
		{url: "s3://b", setting: "?", before: "endpoint=http://a", after: "endpoint=http://a/", same: true},
		{url: "gs://b", setting: "STORAGE_EMULATOR_HOST", after: "a", same: false},
		{url: "az://c", setting: "AZURE_STORAGE_ACCOUNT_NAME", before: "one", after: "two", same: false},
		{url: "az://c?account_name=one", setting: "AZURE_STORAGE_KEY", before: "AAAA", after: "BBBB", same: true},
		{url: "hf://o/m", setting: "HF_TOKEN", before: "a", after: "b", same: true},
		{url: "hf://o/m", setting: "HF_ENDPOINT", after: "https://mirror", same: false},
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
