//go:build e2e

package mount

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func dialDirect(t *testing.T, url string) *core.Client {
	t.Setenv("PATH", workDir+":"+os.Getenv("PATH")) // for the local cache
	direct, err := localcache.OpenDirect(url, localcache.Options{CheckWritable: true})
	require.NoError(t, err)
	t.Cleanup(direct.Close)
	c, err := direct.Dial(t.Context(), core.Config{Config: kvd.Config{CallTimeout: time.Minute}})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestOperationsWithAndWithoutACluster(t *testing.T) {
	t.Run("cluster", func(t *testing.T) {
		b := newBucket(t)
		checkOperations(t, b.namespace().Client, b)
	})
	t.Run("bucket", func(t *testing.T) {
		b := newBucket(t)
		checkOperations(t, dialDirect(t, b.url("")), b)
	})
	t.Run("directory", func(t *testing.T) {
		newHost(t)
		dir := tempDir(t)
		checkOperations(t, dialDirect(t, "file://"+dir), nil)
		require.Equal(t, "z\n", shell(t, dir, "ls -A"))
	})
}

// checkOperations runs a table of operations on an empty origin. b is nil if that is a directory.
func checkOperations(t *testing.T, c *core.Client, b *bucket) {
	ctx := t.Context()
	type option = core.WriteOption
	errOf := func(_ any, err error) error { return err }
	put := func(key, v string, o ...option) error { return errOf(c.Put(ctx, []byte(key), []byte(v), o...)) }
	add := func(key, v string, o ...option) error { return errOf(c.Append(ctx, []byte(key), []byte(v), o...)) }
	cp := func(src, dst string, o ...option) error { return errOf(c.Copy(ctx, []byte(src), []byte(dst), o...)) }
	mv := func(src, dst string, o ...option) error { return errOf(c.Rename(ctx, []byte(src), []byte(dst), o...)) }
	del := func(key string, o ...option) error { return errOf(c.Delete(ctx, []byte(key), o...)) }
	stat := func(key string) kvd.Info {
		info, err := c.Stat(ctx, []byte(key), core.WithAttributes())
		require.NoError(t, err)
		return info
	}
	large := strings.Repeat("L", 17*mib)
	abort := func(key string) error {
		w, err := c.Create(ctx, []byte(key))
		require.NoError(t, err)
		defer w.Abort()
		return errOf(w.Write([]byte(large)))
	}
	addAtOnce := func(key string) error {
		var appends errgroup.Group
		for range 3 {
			appends.Go(func() error { return add(key, "x") })
		}
		return appends.Wait()
	}
	putTwice := func(key []byte) error {
		r := c.PutMany(ctx, []kvd.Entry{{Key: key, Value: []byte("1")}, {Key: key, Value: []byte("2")}})
		return errors.Join(r[0].Err, r[1].Err)
	}
	// row checks the result of an operation, and then all keys and values.
	row := func(got, want error, contents string) {
		t.Helper()
		assert.ErrorIs(t, got, want)
		var found []string
		for it, err := range c.List(ctx, nil) {
			require.NoError(t, err)
			found = append(found, fmt.Sprintf("%s=%.20s", it.Key, strings.Replace(string(it.Value), large, "large", 1)))
		}
		assert.Equal(t, contents, strings.Join(found, " "))
	}
	const wrong = 1 << 40

	row(errOf(c.Get(ctx, []byte("a"))), kvd.ErrNotFound, "")
	row(del("a"), kvd.ErrNotFound, "")
	row(del("a", core.IfVersion(wrong)), kvd.ErrConflict, "")
	row(put("a", "0", core.IfVersion(wrong)), kvd.ErrConflict, "")
	row(put("a", "1", core.IfAbsent()), nil, "a=1")
	row(put("a", "2", core.IfAbsent()), kvd.ErrConflict, "a=1")
	row(put("a", large, core.IfAbsent()), kvd.ErrConflict, "a=1")
	row(put("a", "3", core.IfVersion(stat("a").Version)), nil, "a=3")
	row(put("a", ""), nil, "a=")
	row(putTwice([]byte("a")), nil, "a=2")
	row(abort("a"), nil, "a=2")
	row(put("a", "4", core.TTL(time.Hour)), kvd.ErrInvalid, "a=2")
	row(put("a", "4", core.Metadata(map[string]string{"k": "é"})), kvd.ErrInvalid, "a=2")
	row(put("x/../y", "4"), kvd.ErrInvalidKey, "a=2")
	row(put(strings.Repeat("x", 256), "4"), kvd.ErrKeyTooLong, "a=2")
	row(put("d/", "4"), kvd.ErrInvalid, "a=2")
	row(put("d/", ""), nil, "a=2 d/=")
	row(mv("d/", "e/"), nil, "a=2 e/=")
	row(del("e/"), nil, "a=2")
	row(add("a", "5"), nil, "a=25")
	row(add("a", "6", core.IfVersion(wrong)), kvd.ErrConflict, "a=25")
	row(addAtOnce("b"), nil, "a=25 b=xxx")
	row(cp("c", "b"), kvd.ErrNotFound, "a=25 b=xxx")
	row(cp("a", "b", core.IfSourceVersion(wrong)), kvd.ErrConflict, "a=25 b=xxx")
	row(mv("a", "b", core.IfAbsent()), kvd.ErrConflict, "a=25 b=xxx")
	row(mv("a", "a"), kvd.ErrInvalid, "a=25 b=xxx")
	row(cp("a", "b"), nil, "a=25 b=25")
	row(del("b", core.IfVersion(wrong)), kvd.ErrConflict, "a=25 b=25")
	row(del("b", core.IfVersion(stat("b").Version)), nil, "a=25")
	row(put("a", large, core.ContentType("a/b")), nil, "a=large")
	row(add("a", "7"), nil, "a=large7")
	row(cp("a", "a", core.Metadata(map[string]string{"k": "v"})), nil, "a=large7")
	row(cp("a", "a", core.ModTime(time.Unix(1e9, 0))), nil, "a=large7")
	before := stat("a")
	row(mv("a", "z"), nil, "z=large7")
	row(c.Flush(ctx, nil, nil), nil, "z=large7")

	after := stat("z")
	assert.Equal(t, before.ETag, after.ETag)
	assert.Equal(t, time.Unix(1e9, 0), after.ModTime)
	assert.False(t, after.Dirty)
	if b != nil { // a directory stores no attributes
		assert.Equal(t, "a/b", after.ContentType)
		assert.Equal(t, map[string]string{"k": "v"}, after.Metadata)
		assert.Len(t, b.objects(), 1)
		requireSame(t, large+"7", b.objects()["z"])
	}
}

func TestDirectPutLeavesOneFile(t *testing.T) {
	newHost(t)
	dir := tempDir(t)
	url := "file://" + dir + "/train/labels.txt"
	version := strings.TrimSpace(runLocal(t, kvctlBin, "put", url, "x"))
	require.Equal(t, ".\n./train\n./train/labels.txt\n", shell(t, dir, "find ."))
	require.Empty(t, localcache.Entries(localRoot(t), localcache.CachePrefix))

	require.Contains(t, runLocal(t, kvctlBin, "stat", url), version, "the local cache reports another version")
	runLocal(t, kvctlBin, "put", url, "y", "--if-version", version)
	require.Equal(t, "y", runLocal(t, kvctlBin, "get", url))
}

func TestDirectMountNeedsNoDisk(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	scratch := smallVolume(t, mib)
	t.Setenv("KVD_CACHE_DIR", scratch)
	m := b.mount("", "--writable", "--spool-dir", scratch)
	data := random(30 * mib)
	// save writes data in order, and then a byte at each of the offsets.
	save := func(access int, offsets ...int64) error {
		f := m.open("file", access|os.O_CREATE|os.O_TRUNC)
		_, err := f.WriteString(data)
		require.NoError(t, err)
		for _, off := range offsets {
			if _, err := f.WriteAt([]byte("x"), off); err != nil {
				require.Error(t, f.Close())
				return err
			}
			data = data[:off] + "x" + data[off+1:]
		}
		return f.Close()
	}
	check := func(got, want error) {
		t.Helper()
		require.ErrorIs(t, got, want)
		requireSame(t, data, b.objects()["file"])
	}
	check(save(os.O_WRONLY), nil)
	check(save(os.O_WRONLY, 10, 29*mib), nil)
	require.Zero(t, b.server.Counts().Copies)
	check(save(os.O_RDWR), nil)
	check(save(os.O_RDWR, 12*mib), nil)
	check(save(os.O_WRONLY, 13*mib), syscall.EPERM)
	m.awaitLog("--rewrite-size")
	m.awaitLog("open it for both reading and writing")
	for o := range b.List("") {
		require.Equal(t, "file", o.Key)
	}
	require.Empty(t, b.Uploads())
}

// ffmpeg opens its output only for writing. To put the index first, it then reads the file through another
// descriptor, and moves all of the video.
func TestDirectMountStoresAVideoWithFastStart(t *testing.T) {
	testutil.Slow(t)
	const encode = `ffmpeg -v error -f lavfi -i testsrc=size=640x480 -frames:v 48 -c:v rawvideo -pix_fmt uyvy422 \
		-movflags +faststart video.mov`
	local := tempDir(t)
	shell(t, local, encode)
	b := newBucket(t)
	shell(t, b.mount("", "--writable").dir, encode)
	requireSame(t, readFile(t, local+"/video.mov"), b.objects()["video.mov"])
	require.Empty(t, b.Uploads())

	limited := b.mount("/limited", "--writable", "--rewrite-size=16MiB")
	shell(t, limited.dir, encode+" || true") // only some versions of ffmpeg exit with an error
	limited.awaitLog("--rewrite-size")
	require.NotContains(t, b.objects(), "limited/video.mov")
}

func TestDirectMountGoesBackToSentParts(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	m := b.mount("", "--writable")
	data := random(26 * mib)
	const sent = 12 * mib // an offset in the second part
	// Each function returns the contents that the file should have.
	for name, goBack := range map[string]func(f *os.File) string{
		"overwrite": func(f *os.File) string {
			_, err := f.WriteAt([]byte("x"), sent)
			require.NoError(t, err)
			return data[:sent] + "x" + data[sent+1:]
		},
		"truncate": func(f *os.File) string {
			require.NoError(t, f.Truncate(sent))
			return data[:sent]
		},
		"read": func(f *os.File) string {
			require.NoError(t, unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED))
			requireSame(t, data, readFile(t, f.Name()))
			_, err := f.WriteString("more")
			require.NoError(t, err)
			return data + "more"
		},
	} {
		f := m.open(name, os.O_WRONLY|os.O_CREATE|os.O_TRUNC)
		_, err := f.WriteString(data)
		require.NoError(t, err)
		want := goBack(f)
		require.NotContains(t, b.objects(), name)
		require.NoError(t, f.Close())
		requireSame(t, want, b.objects()[name])
	}
	require.Zero(t, b.server.Counts().Copies)
	require.Empty(t, b.Uploads())
}

func TestFailedReadOfSentPartsFailsOnlyTheWritersOwnFile(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	m := b.mount("", "--writable", "--rewrite-size=16MiB")
	data := random(26 * mib)
	write := func(name string) *os.File {
		f := m.open(name, os.O_WRONLY|os.O_CREATE|os.O_TRUNC)
		_, err := f.WriteString(data)
		require.NoError(t, err)
		require.NoError(t, unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED))
		return f
	}
	watched := write("watched")
	shell(t, m.dir, "if cat watched >/dev/null; then exit 1; fi")
	require.NoError(t, watched.Close())
	requireSame(t, data, b.objects()["watched"])

	reread := write("reread")
	_, err := os.ReadFile(reread.Name())
	require.ErrorIs(t, err, syscall.EPERM)
	require.ErrorIs(t, reread.Close(), syscall.EPERM)
	require.NotContains(t, b.objects(), "reread")
}

// Neither host has read what it appends to, and the bucket keeps only the latest version.
func TestDirectMountsShareALargeLog(t *testing.T) {
	b := newBucket(t)
	want := random(2 * mib)
	log := b.mount("", "--writable").open("log", appendFlags)
	for _, text := range []string{want, "ours"} {
		_, err := log.WriteString(text)
		require.NoError(t, errors.Join(err, log.Sync()))
		b.Put("log", []byte(b.objects()["log"]+"theirs"))
	}
	requireSame(t, want+"theirsourstheirs", b.objects()["log"])
}

func TestDirectMountsShareALogThatTheBucketCopies(t *testing.T) {
	b := newBucket(t)
	want := random(17 * mib)
	b.Put("log", []byte(want))
	log := b.mount("", "--writable").open("log", appendFlags)
	appendText := func() error {
		_, err := log.WriteString("ours")
		return errors.Join(err, log.Sync())
	}
	for range 3 {
		require.NoError(t, appendText())
		b.Put("log", []byte(b.objects()["log"]+"theirs"))
		want += "ourstheirs"
	}
	requireSame(t, want, b.objects()["log"])

	b.Put("log", make([]byte, 18*mib))
	require.ErrorIs(t, appendText(), syscall.ESTALE)
}

// The stale reader shares the kernel's page cache with the program that reads after it.
func TestDirectMountDoesNotMixVersionsOfALargeLog(t *testing.T) {
	b := newBucket(t)
	b.Put("log", []byte(random(17*mib)))
	m := b.mount("", "--writable")
	log := m.open("log", appendFlags)
	appendText := func() {
		_, err := log.WriteString("ours")
		require.NoError(t, errors.Join(err, log.Sync()))
	}
	appendText()
	stale := m.open("log", os.O_RDONLY)
	_, err := stale.Read(make([]byte, 1))
	require.NoError(t, err)

	b.Put("log", []byte(strings.Repeat("x", 16*mib)+b.objects()["log"][16*mib:]))
	appendText()
	requireSame(t, b.objects()["log"], readFile(t, log.Name()))
	_, err = stale.ReadAt(make([]byte, 1), 15*mib)
	require.ErrorIs(t, err, syscall.ESTALE)
	appendText()
}

func TestDirectMountAppendsWithoutADownload(t *testing.T) {
	b := newBucket(t)
	want := random(32 * mib)
	b.Put("log", []byte(want))
	m := b.mount("", "--writable")
	for range 5 {
		log := m.open("log", appendFlags)
		_, err := log.WriteString("line\n")
		require.NoError(t, errors.Join(err, log.Close()))
		want += "line\n"
	}
	requireSame(t, want, b.objects()["log"])
	counts := b.server.Counts()
	require.Less(t, counts.Bytes+counts.BytesIn, int64(16<<10))
}

func TestDirectMountCreatesFilesDespiteLostRequests(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	m := b.mount("", "--writable")
	failures := []s3test.Failure{s3test.Reset, s3test.LostResponse}
	b.server.SetFaults(s3test.Faults{Failures: failures, Probability: 0.3, Seed: testutil.Seed(t)})
	for i := range 15 {
		dir := fmt.Sprint(i, "/")
		require.NoError(t, os.Mkdir(m.path(dir), 0o755))
		for name, flags := range map[string]int{"log": appendFlags, "new": os.O_WRONLY | os.O_CREATE | os.O_EXCL} {
			f := m.open(dir+name, flags)
			_, err := f.WriteString("once")
			require.NoError(t, errors.Join(err, f.Close()))
			require.Equal(t, "once", b.objects()[dir+name])
		}
	}
}

func TestDirectReadOfAnEmptiedDirectoryDoesNotWait(t *testing.T) {
	testutil.Slow(t)
	newHost(t)
	c := dialDirect(t, "file://"+tempDir(t))
	key := []byte("only")
	_, err := c.Put(t.Context(), key, make([]byte, 16*mib))
	require.NoError(t, err)
	r, err := c.Open(t.Context(), key)
	require.NoError(t, err)
	defer func() { _ = r.Close() }()
	_, err = r.ReadAt(make([]byte, 1), 15*mib)
	require.NoError(t, err)
	_, err = c.Delete(t.Context(), key)
	require.NoError(t, err)
	_, err = r.ReadAt(make([]byte, 1), mib)
	require.ErrorIs(t, err, kvd.ErrChanged)
}

// A writer of zip files, such as numpy.savez, goes back to each member's header after writing the member.
func TestDirectMountPatchesTheHeadersOfLargeMembers(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	f := b.mount("", "--writable").open("archive", os.O_WRONLY|os.O_CREATE|os.O_TRUNC)
	member := random(26 * mib)
	var want string
	for range 3 {
		_, err := f.WriteString("????" + member)
		require.NoError(t, err)
		_, err = f.WriteAt([]byte("size"), int64(len(want)))
		require.NoError(t, err)
		want += "size" + member
	}
	require.NoError(t, f.Close())
	requireSame(t, want, b.objects()["archive"])
}

func TestDirectClientsAppendToOneFile(t *testing.T) {
	newHost(t)
	dir := tempDir(t)
	const clients, appends = 4, 25
	var g errgroup.Group
	for range clients {
		c := dialDirect(t, "file://"+dir)
		g.Go(func() error {
			for range appends {
				if _, err := c.Append(t.Context(), []byte("log"), []byte("x")); err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(t, g.Wait())
	require.Len(t, readFile(t, dir+"/log"), clients*appends)
}
