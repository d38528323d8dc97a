//go:build e2e

package mount

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A differential test applies random operations to a local directory and to one of two mounts, which
// stand for hosts, and requires the same results and errors. In the end, the bucket must have the same
// files as the directory. Between the operations, mounts restart, caches are emptied, processes that share a
// file are killed, and the bucket fails or is changed by another program.
type differential struct {
	t      *testing.T
	rng    *rand.Rand
	local  string
	bucket *bucket // nil if there is none

	// mount starts the mount of a host.
	mount func(host int) *mounted
	// These act on the current host, and are set if there is a bucket. flush waits for the uploads, and discard
	// resolves a conflict in favor of the bucket.
	flush   func() error
	discard func(key string)
	// separate means that the hosts share nothing but the bucket, which every call waits for.
	separate bool
	// disturbances change what kvd has cached, which must make no difference to programs.
	disturbances []disturbance
	// evictWriteBack leaves the bucket with the only copy of what was written. It is slow, and may be nil.
	evictWriteBack func()

	hosts   [2]*mounted
	current int
	history []string
}

type disturbance struct {
	name string
	run  func()
}

// An operation uses the file system below root, and describes what it has seen.
type operation struct {
	name string
	run  func(root string) (string, error)
}

func newDifferential(t *testing.T) *differential {
	return &differential{t: t, rng: rand.New(rand.NewPCG(testutil.Seed(t), 0)), local: tempDir(t)}
}

func TestDifferentialReplicated(t *testing.T) {
	testutil.Slow(t)
	d := newDifferential(t)
	ns := newNamespace(t)
	d.mount = func(int) *mounted { return ns.mount("--max-age", shortMaxAge.String()) }
	d.run()
}

func TestDifferentialCluster(t *testing.T) {
	d := newDifferential(t)
	d.bucket = newBucket(t)
	d.seedBucket()
	spec := admin.NamespaceSpec{Origin: "s3://bucket", Writable: true}
	ns := ownCluster(t, 1, "--store="+d.bucket.url("")).namespace(t, spec)
	d.mount = func(int) *mounted { return ns.mount("--max-age", shortMaxAge.String()) }
	d.flush = func() error { return ns.Flush(t.Context(), nil, nil) }
	d.discard = func(key string) {
		require.NoError(t, ns.Client.Resolve(t.Context(), []byte(key), core.Discard))
	}
	operator := ns.cluster.admin(t)
	for _, prefix := range []string{"", "a/"} {
		d.disturbances = append(d.disturbances, disturbance{"list " + prefix, func() {
			_, err := ns.Listing(t.Context(), []byte(prefix))
			require.NoError(t, err)
		}}, disturbance{"evict", func() {
			_, err := operator.Evict(t.Context(), ns.name, admin.EvictOptions{})
			require.NoError(t, err)
		}}, disturbance{"flush", func() { require.NoError(t, d.flush()) }})
	}
	setDirtyLimit := func(limit uint64) {
		_, err := operator.UpdateNamespace(t.Context(), ns.name, admin.NamespaceUpdate{DirtyLimit: &limit})
		require.NoError(t, err)
	}
	// Uploaded files are kept only within the dirty limit, and the oldest go first.
	d.evictWriteBack = func() {
		const newest = "filler"
		ns.put(newest, random(2*mib+len(d.history))) // unlike any that is cached
		require.NoError(t, d.flush())
		setDirtyLimit(mib)
		gets := d.bucket.server.Counts().Gets
		testutil.Eventually(t, "the newest file is read from the bucket", func() bool {
			return ns.stored(newest) != absent && d.bucket.server.Counts().Gets > gets
		})
		setDirtyLimit(0)
		_, err := ns.Delete(t.Context(), []byte(newest))
		require.NoError(t, err)
		d.compareBucket()
	}
	d.run()
}

func TestDifferentialURL(t *testing.T) {
	d := newDifferential(t)
	d.bucket = newBucket(t)
	d.seedBucket()
	d.separate = true
	homes := []string{tempDir(t), tempDir(t)}
	d.mount = func(host int) *mounted {
		useHost(t, homes[host])
		return d.bucket.mount("", "--writable")
	}
	d.flush = func() error { return nil }
	d.run()
}

// seedBucket adds files that kvd has not written.
func (d *differential) seedBucket() {
	for key, data := range map[string]string{"a/a": "1", "a/b/c": random(2 * mib), "b": "", "c/c/a": "2"} {
		d.bucket.Put(key, []byte(data))
		writeFile(d.t, filepath.Join(d.local, key), data)
	}
}

func (d *differential) run() {
	steps := 1000
	if testing.Short() {
		steps = 200
	}
	d.t.Cleanup(func() {
		if d.t.Failed() {
			d.t.Logf("the last steps:\n%s", strings.Join(d.history[max(len(d.history)-60, 0):], "\n"))
		}
	})
	for host := range d.hosts {
		d.hosts[host] = d.mount(host)
	}
	for step := 1; step <= steps; step++ {
		switch n := d.rng.IntN(100); {
		case step%200 == 80 && d.evictWriteBack != nil:
			d.note("evict what was written")
			d.evictWriteBack()
		case step%200 == 140:
			d.remount()
		case n < 8:
			d.changeHost()
		case n < 12:
			d.disturb()
		case n < 16:
			d.shareDescriptor()
		case n < 18 && d.bucket != nil:
			d.failBucket()
		case n < 20 && d.bucket != nil:
			d.replaceOutside()
		default:
			d.apply(d.randomOperation(true))
		}
	}
	for range d.hosts {
		d.changeHost()
		d.apply(operation{"walk", walk})
	}
	d.compareBucket()
}

func (d *differential) note(format string, args ...any) {
	d.history = append(d.history, fmt.Sprintf("host %d: ", d.current)+fmt.Sprintf(format, args...))
}

func (d *differential) apply(op operation) {
	want := outcome(op.run(d.local))
	d.note("%s -> %.100s", op.name, want)
	require.Equal(d.t, want, outcome(op.run(d.hosts[d.current].dir)), op.name)
	if d.separate {
		d.compareBucket()
	}
}

func outcome(result string, err error) string {
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		return errno.Error()
	}
	if err != nil {
		return err.Error()
	}
	return cmp.Or(result, "ok")
}

func (d *differential) changeHost() {
	if d.separate {
		d.compareBucket()
	}
	d.current = 1 - d.current
	outlastMaxAge()
	// Hosts without a cluster know the times of their own files better than the bucket does.
	if !d.separate && d.rng.IntN(4) == 0 { // not always, since looking refreshes the caches
		require.Equal(d.t, d.directoryTimes(d.hosts[0]), d.directoryTimes(d.hosts[1]))
	}
}

func (d *differential) directoryTimes(m *mounted) map[string]int64 {
	times := map[string]int64{}
	for _, name := range d.existing() {
		info, err := os.Lstat(m.path(name))
		require.NoError(d.t, err)
		if info.IsDir() {
			times[name] = info.ModTime().UnixMilli()
		}
	}
	return times
}

func (d *differential) remount() {
	m := d.hosts[d.current]
	how := pick(d.rng, "stop", "kill", "crash")
	d.note("%s the mount", how)
	switch how {
	case "stop":
		require.Zero(d.t, m.stop(syscall.SIGTERM))
		d.hosts[d.current] = d.mount(d.current)
	case "kill":
		m.stop(syscall.SIGKILL)
		d.hosts[d.current] = d.mount(d.current)
	case "crash":
		m.crash()
	}
	if d.rng.IntN(2) == 0 { // otherwise the next operations find the caches cold
		d.apply(operation{"walk", walk})
	}
}

func (d *differential) disturb() {
	if len(d.disturbances) > 0 {
		chosen := pick(d.rng, d.disturbances...)
		d.note("%s", chosen.name)
		chosen.run()
	}
}

func (d *differential) compareBucket() {
	if d.bucket == nil {
		return
	}
	require.NoError(d.t, d.flush())
	want := map[string]string{}
	for _, name := range d.existing() {
		file := filepath.Join(d.local, name)
		if target, err := os.Readlink(file); err == nil {
			want[name+".rclonelink"] = summary([]byte(target))
		} else if data, err := os.ReadFile(file); err == nil {
			want[name] = summary(data)
		} else if entries, _ := os.ReadDir(file); len(entries) == 0 {
			_, marked := d.bucket.Get(name + "/")
			require.True(d.t, marked, "the bucket lacks the empty directory %s", name)
		}
	}
	for o := range d.bucket.List("") {
		if strings.HasSuffix(o.Key, "/") {
			require.DirExists(d.t, filepath.Join(d.local, o.Key), "the bucket has kept a marker")
		}
	}
	got := d.bucket.objects()
	for key, data := range got {
		got[key] = summary([]byte(data))
	}
	require.Equal(d.t, want, got, "the bucket")
}

// existing returns the paths in the local directory, each before those below it.
func (d *differential) existing() (names []string) {
	require.NoError(d.t, fs.WalkDir(os.DirFS(d.local), ".", func(name string, _ fs.DirEntry, err error) error {
		names = append(names, name)
		return err
	}))
	return names[1:]
}

func pick[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

// randomName returns one of few names, so that they collide. Some sort between "a" and "a/".
func (d *differential) randomName() string { return pick(d.rng, "a", "b", "c", "a.b", "a-") }

// randomPath returns a path that probably exists, or one in a directory that probably does.
func (d *differential) randomPath(exists bool) string {
	names := d.existing()
	if len(names) == 0 {
		return d.randomName()
	}
	name := pick(d.rng, names...)
	if exists == (d.rng.IntN(8) > 0) {
		return name
	}
	if info, err := os.Stat(filepath.Join(d.local, name)); (err != nil || !info.IsDir()) && d.rng.IntN(8) > 0 {
		name = path.Dir(name)
	}
	return path.Join(name, d.randomName())
}

// randomSize is sometimes above the size from which values are stored in chunks.
func (d *differential) randomSize() int {
	if d.rng.IntN(20) == 0 {
		return d.rng.IntN(3 * mib)
	}
	return pick(d.rng, 0, 1, 8, 8, d.rng.IntN(10_000))
}

func (d *differential) randomData() []byte {
	data := make([]byte, d.randomSize())
	_, _ = rand.NewChaCha8([32]byte{byte(d.rng.Uint32()), byte(d.rng.Uint32())}).Read(data)
	return data
}

// randomOperation returns an operation, which may run a disturbance in its midst if disturbed is set.
func (d *differential) randomOperation(disturbed bool) operation {
	old := d.randomPath(true)
	fresh := d.randomPath(false)
	either := pick(d.rng, old, fresh)
	data := d.randomData()
	offset := int64(d.randomSize())
	target := pick(d.rng, d.randomName(), d.randomName()+"/"+d.randomName())
	modTime := time.Unix(1e9+d.rng.Int64N(1e8), 0)

	on := func(name, file string, run func(file string) (string, error)) operation {
		return operation{name + " " + file, func(root string) (string, error) { return run(path.Join(root, file)) }}
	}
	change := func(name, file string, run func(file string) error) operation {
		return on(name, file, func(file string) (string, error) { return "", run(file) })
	}
	write := func(name, file string, flags int, use func(*os.File) error) operation {
		return on(fmt.Sprintf("%s %d bytes", name, len(data)), file, func(file string) (string, error) {
			return withFile(file, flags, use)
		})
	}
	writeData := func(f *os.File) error {
		_, err := f.Write(data)
		return err
	}
	rename := operation{"rename " + old + " " + either, func(root string) (string, error) {
		return "", syscall.Rename(path.Join(root, old), path.Join(root, either))
	}}
	return pick(d.rng,
		write("replace with", either, os.O_CREATE|os.O_TRUNC, writeData),
		write("create", fresh, os.O_CREATE|os.O_EXCL, writeData),
		write("append", either, os.O_CREATE|os.O_APPEND, writeData),
		write(fmt.Sprintf("at %d, write", offset), old, 0, func(f *os.File) error {
			_, err := f.WriteAt(data, offset)
			return err
		}),
		write("keep open, and twice add", either, os.O_CREATE|pick(d.rng, 0, os.O_APPEND), func(f *os.File) error {
			err := errors.Join(writeData(f), f.Sync())
			if disturbed && !strings.HasPrefix(f.Name(), d.local+"/") {
				d.disturb()
			}
			return errors.Join(err, writeData(f))
		}),
		change(fmt.Sprint("truncate to ", offset), old, func(file string) error { return os.Truncate(file, offset) }),
		on("touch", old, func(file string) (string, error) { return touch(file, modTime) }),
		change("mkdir", fresh, func(file string) error { return os.Mkdir(file, 0o755) }),
		change("rmdir", old, syscall.Rmdir),
		change("unlink", old, syscall.Unlink),
		change("remove all of", pick(d.rng, old, fresh, fresh), os.RemoveAll),
		change("link to "+target+" from", fresh, func(file string) error { return os.Symlink(target, file) }),
		rename,
		rename,
		on("describe", either, describe),
		readOperation(old),
		on("list", path.Dir(old), list),
		on("unlink while reading", old, readUnlinked),
	)
}

// withFile opens a file for writing, calls use, and describes what the file holds before it is closed.
func withFile(file string, flags int, use func(*os.File) error) (string, error) {
	f, err := os.OpenFile(file, os.O_RDWR|flags, 0o644)
	if err != nil {
		return "", err
	}
	useErr := use(f)
	data, readErr := io.ReadAll(io.NewSectionReader(f, 0, 1<<40))
	return summary(data), errors.Join(useErr, readErr, f.Close())
}

func touch(file string, modTime time.Time) (string, error) {
	if err := os.Chtimes(file, modTime, modTime); err != nil {
		return "", err
	}
	info, err := os.Stat(file)
	if err != nil || info.IsDir() { // the time of a directory is that of its files
		return "", err
	}
	return info.ModTime().UTC().String(), nil
}

func readUnlinked(file string) (string, error) {
	f, err := os.Open(file)
	if err != nil {
		return "", err
	}
	defer func() { _ = f.Close() }()
	// Only a file that is cached outlives its object in the bucket.
	if _, err := io.Copy(io.Discard, f); err != nil {
		return "", err
	}
	if err := syscall.Unlink(file); err != nil {
		return "", err
	}
	data, err := io.ReadAll(io.NewSectionReader(f, 0, 1<<40))
	return summary(data), err
}

func summary(data []byte) string {
	sum := sha256.Sum256(data)
	return fmt.Sprintf("%d bytes, %x", len(data), sum[:6])
}

// describe returns the type of a file, and its size or target.
func describe(file string) (string, error) {
	info, err := os.Lstat(file)
	switch {
	case err != nil:
		return "", err
	case info.IsDir():
		return "directory", nil
	case info.Mode().IsRegular():
		return fmt.Sprint("file of size ", info.Size()), nil
	}
	target, err := os.Readlink(file)
	return "link to " + target, err
}

func list(dir string) (string, error) {
	entries, err := os.ReadDir(dir)
	return fmt.Sprint(entries), err
}

// walk describes everything below root.
func walk(root string) (string, error) {
	var out strings.Builder
	err := fs.WalkDir(os.DirFS(root), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		file := path.Join(root, name)
		description, err := describe(file)
		if err == nil && e.Type().IsRegular() {
			var data []byte
			data, err = os.ReadFile(file)
			description += ": " + summary(data)
		}
		fmt.Fprintf(&out, "%s: %s\n", name, description)
		return err
	})
	return out.String(), err
}
