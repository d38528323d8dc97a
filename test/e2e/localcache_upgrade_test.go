//go:build e2e && upgrade

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// installReleases builds each earlier version, and returns the paths of their kvctl, oldest first.
func installReleases(t *testing.T) (installed []string) {
	for _, version := range earlierVersions(t) {
		installed = append(installed, buildRelease(t, releaseTree(t, version), "").kvctl)
	}
	return installed
}

// A localHost is a user's cache directory, with a dataset that gains a file before each tag. Only a cache that
// has the tag's index can therefore list the tag's files.
type localHost struct {
	t     *testing.T
	env   []string
	url   string
	put   func(name string)
	files []string
}

func newLocalHost(t *testing.T, url string, put func(name string)) *localHost {
	h := &localHost{t: t, url: url, put: put}
	h.env = []string{"KVD_CACHE_DIR=" + tempDir(t), "AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test"}
	t.Cleanup(func() { h.stopCaches(syscall.SIGKILL) })
	return h
}

func newDirectoryHost(t *testing.T) *localHost {
	dir := tempDir(t)
	return newLocalHost(t, "file://"+dir, func(name string) {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(name), 0o666))
	})
}

func newBucketHost(t *testing.T) *localHost {
	bucket := &s3test.Memory{}
	server := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	t.Cleanup(server.Close)
	url := strings.Replace(server.BucketURL("bucket"), "?", "/data?", 1)
	return newLocalHost(t, url, func(name string) { bucket.Put("data/"+name, []byte(name)) })
}

func (h *localHost) try(kvctl string, args ...string) result {
	return command{bin: kvctl, args: append([]string{"-n", h.url}, args...), env: h.env}.run(h.t)
}

func (h *localHost) run(kvctl string, args ...string) string {
	h.t.Helper()
	r := h.try(kvctl, args...)
	require.Zero(h.t, r.code, r.text())
	return r.stdout
}

// A taggedFiles is a revision, and the names of its files.
type taggedFiles struct {
	name, id string
	files    []string
}

func (h *localHost) tag(kvctl, name string) taggedFiles {
	h.files = append(h.files, fmt.Sprintf("file-%02d", len(h.files)))
	h.put(h.files[len(h.files)-1])
	id := regexp.MustCompile(`\b[0-9a-f]{16}\b`).FindString(h.run(kvctl, "tag", name))
	return taggedFiles{name: name, id: id, files: h.files}
}

func (h *localHost) requireTags(kvctl string, tags ...taggedFiles) {
	h.t.Helper()
	for _, tag := range tags {
		var keys []string
		for line := range strings.Lines(h.run(kvctl, "ls", "-o", "json", "--revision", tag.name)) {
			var item struct{ Key string }
			require.NoError(h.t, json.Unmarshal([]byte(line), &item))
			keys = append(keys, item.Key)
		}
		require.Equal(h.t, tag.files, keys, "tag %s", tag.name)
		require.Equal(h.t, keys[0], h.run(kvctl, "get", keys[0], "--revision", tag.name))
	}
}

func (h *localHost) requireNoTag(kvctl string, tag taggedFiles) {
	h.t.Helper()
	const notFound = 3
	r := h.try(kvctl, "ls", "--revision", tag.name)
	require.Equal(h.t, notFound, r.code, r.text())
}

// runningCache matches a cache in the output of kvd status, and captures its process ID.
var runningCache = regexp.MustCompile(`process (\d+), limited`)

func (h *localHost) status() string {
	return command{bin: kvdBin, args: []string{"status"}, env: h.env}.run(h.t).stdout
}

// stopCaches signals the caches of all builds, and waits until they have ended.
func (h *localHost) stopCaches(signal syscall.Signal) {
	for _, match := range runningCache.FindAllStringSubmatch(h.status(), -1) {
		pid, err := strconv.Atoi(match[1])
		require.NoError(h.t, err)
		require.NoError(h.t, syscall.Kill(pid, signal))
	}
	await(h.t, "the caches have ended", func() error {
		if text := h.status(); strings.Contains(text, "limited") || strings.Contains(text, "not answering") {
			return fmt.Errorf("kvd status shows %s", text)
		}
		return nil
	})
}

// sharesCache reports whether a release's kvctl uses the same cache as this build's.
func sharesCache(t *testing.T, release string) bool {
	h := newDirectoryHost(t)
	h.requireTags(kvctlBin, h.tag(release, "probe"))
	return len(runningCache.FindAllString(h.status(), -1)) == 1
}

func TestUpgradeLocalCache(t *testing.T) {
	releases := installReleases(t)
	newest := releases[len(releases)-1]

	for name, newHost := range map[string]func(*testing.T) *localHost{
		"directory": newDirectoryHost,
		"bucket":    newBucketHost,
	} {
		t.Run("stopped caches of a "+name, func(t *testing.T) {
			h := newHost(t)
			var tags []taggedFiles
			for i, old := range releases {
				tags = append(tags, h.tag(old, fmt.Sprint("clean-", i)))
				h.stopCaches(syscall.SIGTERM)
				tags = append(tags, h.tag(old, fmt.Sprint("killed-", i)))
				h.stopCaches(syscall.SIGKILL)
			}
			untagged := h.tag(newest, "untagged")
			h.run(newest, "tag", "--delete", untagged.name)
			untagged.name = untagged.id
			h.stopCaches(syscall.SIGTERM)
			tags = append(tags, h.tag(kvctlBin, "new"), untagged)

			h.requireTags(kvctlBin, tags...)
			for i, old := range releases {
				h.requireTags(old, tags[2*i], tags[2*i+1])
			}
		})
	}

	t.Run("running caches", func(t *testing.T) {
		h := newDirectoryHost(t)
		for i, old := range releases {
			before := h.tag(old, fmt.Sprint("before-", i))
			h.requireTags(kvctlBin, before)
			h.run(kvctlBin, "tag", "--delete", before.name)
			after := h.tag(old, fmt.Sprint("after-", i))
			h.requireTags(kvctlBin, after)
			h.requireNoTag(kvctlBin, before)
			h.requireTags(old, after)
			if sharesCache(t, old) {
				h.requireNoTag(old, before)
			} else {
				h.requireTags(old, before)
			}
		}
	})

	t.Run("one name for several revisions", func(t *testing.T) {
		// Only the first two releases can reuse a name, because later ones take over the existing tags first.
		h := newDirectoryHost(t)
		older := h.tag(releases[0], "v1")
		older.name += "-" + older.id
		newer := h.tag(releases[1], "v1")
		h.requireTags(kvctlBin, older, newer)
	})

	t.Run("old client that starts this kvd", func(t *testing.T) {
		h := newDirectoryHost(t)
		mixed := filepath.Join(tempDir(t), "kvctl")
		require.NoError(t, os.Link(newest, mixed))
		require.NoError(t, os.Symlink(kvdBin, filepath.Join(filepath.Dir(mixed), "kvd")))
		old := h.tag(newest, "old")
		h.stopCaches(syscall.SIGTERM)
		tags := []taggedFiles{old, h.tag(mixed, "mixed"), h.tag(kvctlBin, "new")}
		h.requireTags(mixed, tags...)
		h.requireTags(kvctlBin, tags...)
		h.run(kvctlBin, "tag", "--delete", "new")
		h.tag(mixed, "later")
		h.requireNoTag(kvctlBin, tags[2])
		h.stopCaches(syscall.SIGTERM)
		h.requireTags(newest, old)
	})

	t.Run("later generation", func(t *testing.T) {
		later := buildNext(t, compat.Only(compat.Protocol.Max+1)).kvctl
		h := newDirectoryHost(t)
		kept := h.tag(newest, "kept")
		deleted := h.tag(newest, "deleted")
		h.run(kvctlBin, "tag", "--delete", deleted.name)
		own := h.tag(kvctlBin, "own")
		h.requireTags(later, kept, own)
		h.requireNoTag(later, deleted)
		h.requireTags(kvctlBin, kept, own)
	})
}
