package filesystem

import (
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/origin/cloud"
)

func namesOf(entries []fuse.DirEntry) (names []string) {
	for _, e := range entries {
		names = append(names, e.Name)
	}
	return names
}

// numbered returns empty values whose keys sort like their numbers.
func numbered(prefix string, count int) contents {
	values := contents{}
	for i := range count {
		values[fmt.Sprintf("%s%05d", prefix, i)] = ""
	}
	return values
}

func TestKeysAsPaths(t *testing.T) {
	c := startCluster(t)
	for _, test := range []struct {
		name   string
		stored contents
		want   contents
		warns  bool
	}{{
		name:   "directory marker",
		stored: contents{"a/": ""},
		want:   contents{"a": isDir},
	}, {
		name:   "file and directory",
		stored: contents{"a": "file", "a/b": "below"},
		want:   contents{"a": "file", "a.kvd-dir": isDir, "a.kvd-dir/b": "below"},
	}, {
		name:   "alias taken by a directory",
		stored: contents{"a": "", "a/b": "", "a.kvd-dir/c": ""},
		want:   contents{"a": "", "a.kvd-dir": isDir, "a.kvd-dir/c": "", "a.kvd-dir2": isDir, "a.kvd-dir2/b": ""},
	}, {
		name:   "alias taken by a link",
		stored: contents{"a": "", "a/b": "", "a.kvd-dir.rclonelink": "x"},
		want:   contents{"a": "", "a.kvd-dir": linkTo + "x", "a.kvd-dir2": isDir, "a.kvd-dir2/b": ""},
	}, {
		name:   "two aliases taken, one by a name that needs an alias itself",
		stored: contents{"a": "", "a/b": "", "a.kvd-dir": "", "a.kvd-dir/c": "", "a.kvd-dir2": ""},
		want: contents{
			"a":                   "",
			"a.kvd-dir":           "",
			"a.kvd-dir.kvd-dir":   isDir,
			"a.kvd-dir.kvd-dir/c": "",
			"a.kvd-dir2":          "",
			"a.kvd-dir3":          isDir,
			"a.kvd-dir3/b":        "",
		},
	}, {
		name:   "link and file",
		stored: contents{"a": "file", "a.rclonelink": "x"},
		want:   contents{"a": "file", "a.rclonelink": "x"},
	}, {
		name:   "link and directory",
		stored: contents{"a/": "", "a.rclonelink": "x"},
		want:   contents{"a": isDir, "a.rclonelink": "x"},
	}, {
		name:   "link without a target",
		stored: contents{"a.rclonelink": ""},
		want:   contents{"a.rclonelink": ""},
	}, {
		name:   "keys that are not paths",
		stored: contents{"/a": "", "b//c": "", "b/../c": "", "b/nul\x00": "", strings.Repeat("n", maxName+1): ""},
		want:   contents{"b": isDir},
		warns:  true,
	}} {
		t.Run(test.name, func(t *testing.T) {
			s := c.namespace(t, admin.NamespaceSpec{})
			s.put(test.stored)
			m := s.mount(withMaxAge(time.Hour))
			require.Equal(t, test.want, m.walk())
			require.Equal(t, test.warns, m.log.String() != "")
		})
	}
}

func TestListingFailsRatherThanOmitADirectory(t *testing.T) {
	s := replicated(t)
	tooLongForAnAlias := strings.Repeat("n", maxName)
	s.put(contents{tooLongForAnAlias: "", tooLongForAnAlias + "/f": ""})
	m := s.mount()
	require.ErrorIs(t, failure(m.list(".")), syscall.EIO)
	require.Contains(t, m.log.String(), tooLongForAnAlias)
}

func TestNamesCollideAcrossPages(t *testing.T) {
	c := startCluster(t)
	for _, test := range []struct{ name, firstKey, directory string }{
		{name: "file", firstKey: "a", directory: "a.kvd-dir"},
		{name: "link", firstKey: "a.rclonelink", directory: "a"},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := c.namespace(t, admin.NamespaceSpec{})
			between := numbered("a.s", pageSize)
			s.put(between)
			s.put(contents{test.firstKey: "data", "a/f": ""})
			entries, err := s.mount().list(".")
			require.NoError(t, err)
			want := slices.Concat([]string{test.firstKey}, slices.Sorted(maps.Keys(between)), []string{test.directory})
			require.Equal(t, want, namesOf(entries))
		})
	}
}

// The kernel caches the attributes in a listing, so outdated ones would bring a removed file back.
func TestListingOmitsAttributesAfterAChange(t *testing.T) {
	s := replicated(t)
	s.put(numbered("f", pageSize/10)) // one page, but several replies
	m := s.mount(withMaxAge(time.Hour))
	d, err := m.openDir(".")
	require.NoError(t, err)
	require.NoError(t, failure(d.take(1)))
	entries, attributes, err := d.next()
	require.NoError(t, err)
	require.Equal(t, m.mustLookup(entries[0].Name).NodeId, attributes[0].NodeId)

	require.NoError(t, m.remove(entries[0].Name))
	_, attributes, err = d.next()
	require.NoError(t, err)
	require.Zero(t, attributes[0].NodeId)
}

func TestOnlyEmptyDirectoriesHaveMarkers(t *testing.T) {
	s := replicated(t)
	m := s.mount()
	require.NoError(t, m.mkdir("a"))
	require.NoError(t, m.mkdir("a/b"))
	require.Equal(t, contents{"a/b/": ""}, s.all())

	f := m.startWriting("a/b/f", replacing, "data")
	require.ErrorIs(t, m.remove("a/b"), syscall.ENOTEMPTY)
	require.NoError(t, f.close())
	require.Equal(t, contents{"a/b/f": "data"}, s.all())

	require.NoError(t, m.mkdir("c"))
	require.NoError(t, m.rename("a/b/f", "c/f"))
	require.Equal(t, contents{"a/b/": "", "c/f": "data"}, s.all())

	require.NoError(t, m.remove("c/f"))
	require.Equal(t, contents{"a/b/": "", "c/": ""}, s.all())
}

func TestLinksAndFilesReplaceEachOther(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		s.put(contents{"latest": "old"})
		m := s.mount()
		require.NoError(t, m.symlink("step-1", "tmp"))
		require.NoError(t, m.rename("tmp", "latest"))
		require.Equal(t, contents{"latest.rclonelink": "step-1"}, s.all())
		require.Equal(t, contents{"latest": linkTo + "step-1"}, m.walk())

		require.NoError(t, m.writeFile("tmp", replacing, "new"))
		require.NoError(t, m.rename("tmp", "latest"))
		require.Equal(t, contents{"latest": "new"}, s.all())
	})
}

func TestLookupsInADirectoryThatIsBeingFilled(t *testing.T) {
	b := startBucket(t)
	m := b.direct().mount()
	require.NoError(t, m.writeFile("first", replacing, ""))
	for _, key := range []string{"file", "file/hidden", "file2", "sub/file", "sub.rclonelink", "link.rclonelink"} {
		b.Put(key, []byte("file"))
	}
	require.True(t, m.mustLookup("file").IsRegular())
	require.True(t, m.mustLookup("sub").IsDir())
	require.True(t, m.mustLookup("link").IsSymlink())
	require.True(t, m.mustLookup("file.kvd-dir").IsDir())
	for _, missing := range []string{"fil", "su"} {
		before := b.server.Counts().Requests()
		require.ErrorIs(t, failure(m.lookup(missing)), syscall.ENOENT)
		require.Equal(t, before+1, b.server.Counts().Requests())
	}

	require.NoError(t, m.remove("first"))
	b.Put("first", []byte("theirs"))
	require.Equal(t, "theirs", m.mustReadFile("first"))
}

func TestRenamedCheckpointIsNeverMarkedCompleteWithoutItsFiles(t *testing.T) {
	b := startBucket(t)
	m := b.direct().mount()
	require.NoError(t, m.mkdir("tmp"))
	for _, name := range []string{"tmp/model", "tmp/optimizer", "tmp/done"} {
		require.NoError(t, m.writeFile(name, replacing, "data"))
	}
	var changed logBuffer
	b.Watch(func(key string) { fmt.Fprintln(&changed, key) })
	require.NoError(t, m.rename("tmp", "step"))
	copies := []string{"step/model", "step/optimizer", "step/done"}
	deletes := []string{"tmp/done", "tmp/optimizer", "tmp/model"}
	require.Equal(t, slices.Concat(copies, deletes), strings.Fields(changed.String()))
}

func TestDirectoryRenameKeepsTheFilesOfARewrittenMarker(t *testing.T) {
	b := startBucket(t)
	rewriting := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && strings.HasSuffix(r.URL.Path, "step/notes") {
			b.Put("tmp/done", []byte("theirs"))
		}
		b.server.ServeHTTP(w, r)
	}))
	t.Cleanup(rewriting.Close)
	var err error
	url := strings.Replace(b.server.BucketURL("bucket"), b.server.URL, rewriting.URL, 1)
	b.store, err = cloud.NewStore(url, cloud.Messages{})
	require.NoError(t, err)
	m := b.direct().mount()
	require.NoError(t, m.mkdir("tmp"))
	for _, name := range []string{"tmp/model", "tmp/done", "tmp/notes"} {
		require.NoError(t, m.writeFile(name, replacing, "data"))
	}
	require.ErrorIs(t, m.rename("tmp", "step"), syscall.EIO)
	require.Contains(t, m.log.String(), "mv --prefix -- tmp/ step/")
	require.Equal(t, []string{"tmp/done", "tmp/model"}, b.Keys("tmp/"))
	require.Len(t, b.Keys("step/"), 3)
}

func TestDirectoryRenameFailsIfADeleteGetsNoAnswer(t *testing.T) {
	const timeout = 2 * time.Second
	b := startBucket(t)
	stalling := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodDelete && strings.HasSuffix(r.URL.Path, "tmp/done") {
			select {
			case <-r.Context().Done():
				return
			case <-time.After(3 * timeout):
			}
		}
		b.server.ServeHTTP(w, r)
	}))
	t.Cleanup(stalling.Close)
	var err error
	url := strings.Replace(b.server.BucketURL("bucket"), b.server.URL, stalling.URL, 1)
	b.store, err = cloud.NewStore(url, cloud.Messages{})
	require.NoError(t, err)
	s := b.direct()
	s.put(contents{"tmp/model": "data"})
	s.put(contents{"tmp/done": "data"})
	m := s.mount(withTimeout(timeout))
	require.Error(t, m.rename("tmp", "step"))
	require.Equal(t, []string{"tmp/done", "tmp/model"}, b.Keys("tmp/"))
	require.Len(t, b.Keys("step/"), 2)
}

func TestDirectoryWithASkippedNameIsNotRenamed(t *testing.T) {
	b := startBucket(t)
	b.Put("dir/f", nil)
	b.Put("dir/empty//element", nil)
	s := b.direct()
	require.ErrorIs(t, s.mount().rename("dir", "moved"), syscall.EIO)
	require.Equal(t, contents{"dir/f": ""}, s.all())
}

// The kernel repeats a call that fails with ESTALE, and would then report that the destination is not empty.
func TestDirectoryRenameReportsAReplacedObjectAsEIO(t *testing.T) {
	b := startBucket(t)
	// The bucket cannot copy an object of this class, so the mount has to read it.
	b.PutWithHeader("dir/f", []byte("listed"), http.Header{"X-Amz-Storage-Class": {"GLACIER"}})
	// This endpoint describes the object, but refuses to serve that version.
	inconsistent := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet && strings.HasSuffix(r.URL.Path, "dir/f") {
			w.WriteHeader(http.StatusPreconditionFailed)
			return
		}
		b.server.ServeHTTP(w, r)
	}))
	t.Cleanup(inconsistent.Close)
	var err error
	url := strings.Replace(b.server.BucketURL("bucket"), b.server.URL, inconsistent.URL, 1)
	b.store, err = cloud.NewStore(url, cloud.Messages{})
	require.NoError(t, err)
	s := b.writeBack()
	require.ErrorIs(t, s.mount().rename("dir/f", "file"), syscall.ESTALE)
	require.ErrorIs(t, s.mount().rename("dir", "moved"), syscall.EIO)
}

// In an outage, each further rename would wait for the timeout.
func TestDirectoryRenameStopsAtFirstFailure(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		const files = 400
		s := replicated(t)
		longestKey := "d/" + strings.Repeat("a", kvd.MaxKeySize-len("d/"))
		s.put(contents{longestKey: ""})
		s.put(numbered("d/f", files))
		m := s.mount()
		require.ErrorIs(t, m.rename("d", "longer"), syscall.ENAMETOOLONG)
		remaining, err := m.list("d")
		require.NoError(t, err)
		require.Greater(t, len(remaining), files/2)
		require.Len(t, s.all(), files+1)
	})
}

func TestMountAboveABoundaryRefusesChangesAtOnce(t *testing.T) {
	b := startBucket(t)
	files := contents{"proj/notes": "outside", "proj/runs/log": "inside"}
	for key, value := range files {
		b.Put(key, []byte(value))
	}
	c := startCluster(t, b.store)
	c.namespace(t, admin.NamespaceSpec{Origin: "s3://bucket/proj/runs"})
	cfg := c.config
	cfg.Namespace = "s3://bucket"
	cfg.Writable = true
	m := newSource(t, cfg).mount()

	for call, err := range map[string]error{
		"create":            failure(m.open("proj/runs/new", syscall.O_WRONLY|syscall.O_CREAT)),
		"append":            failure(m.open("proj/runs/log", syscall.O_WRONLY|syscall.O_APPEND)),
		"overwrite":         failure(m.open("proj/runs/log", syscall.O_WRONLY|syscall.O_TRUNC)),
		"truncate":          m.truncate("proj/runs/log", 1),
		"mkdir":             m.mkdir("proj/runs/dir"),
		"symlink":           m.symlink("log", "proj/runs/link"),
		"unlink":            m.remove("proj/runs/log"),
		"rename into":       m.rename("proj/notes", "proj/runs/notes"),
		"rename out of":     m.rename("proj/runs/log", "proj/log"),
		"rename itself":     m.rename("proj/runs", "proj/old"),
		"rename its parent": m.rename("proj", "old"),
	} {
		require.ErrorIs(t, err, syscall.EACCES, call)
	}
	for key, value := range files {
		require.Equal(t, value, m.mustReadFile(key))
	}
	for _, name := range []string{"old", "proj/old", "proj/log"} {
		require.ErrorIs(t, failure(m.stat(name)), syscall.ENOENT, name)
	}
	require.NoError(t, m.rename("proj/notes", "proj/run"), "its name only begins like the boundary's")
}
