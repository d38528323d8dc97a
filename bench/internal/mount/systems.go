package mount

import (
	"context"
	"errors"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/prometheus/procfs"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/daemon"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// A fileSystem is a directory that shows the bucket's files.
type fileSystem struct {
	dir  string
	pids []int // of the processes that serve the mount; empty for the local disk
}

// mount runs a command that serves a file system on dir, until the run ends.
func mount(ctx context.Context, r *harness.Run, dir string, command ...string) (fileSystem, error) {
	p, err := r.Mount(ctx, dir, command...)
	if err != nil {
		return fileSystem{}, err
	}
	// kvd and JuiceFS serve a mount in a child of the command.
	children, err := childrenOf(p.PID())
	return fileSystem{dir: dir, pids: append(children, p.PID())}, err
}

func childrenOf(parent int) ([]int, error) {
	procs, err := procfs.AllProcs()
	var children []int
	for _, proc := range procs {
		if stat, err := proc.Stat(); err == nil && stat.PPID == parent {
			children = append(children, proc.PID)
		}
	}
	return children, err
}

// mountAll returns, for each system, a directory that shows the files under root.
func mountAll(ctx context.Context, r *harness.Run, root string) (mounts map[string]fileSystem, err error) {
	bucket := r.StartBucket(s3test.Dir(root))
	bucket.SetFaults(s3test.Faults{}) // it only fills the caches, which is not measured
	mounts = map[string]fileSystem{"the local disk": {dir: root}}
	if mounts[harness.KVD], err = mountWithCluster(ctx, r, bucket); err != nil {
		return nil, err
	}
	if mounts["rclone"], err = mountRclone(ctx, r, bucket); err != nil {
		return nil, err
	}
	juicefs, err := exec.LookPath("juicefs")
	if err != nil {
		r.Logf("juicefs is not on PATH, so it is not measured")
		r.Describe("JuiceFS", "not installed")
		return mounts, nil
	}
	mounts["JuiceFS"], err = mountJuiceFS(ctx, r, juicefs, root)
	return mounts, err
}

func mountWithCluster(ctx context.Context, r *harness.Run, bucket *s3test.Server) (fileSystem, error) {
	nodes, err := r.StartKVD(ctx, "--store="+bucket.BucketURL(harness.Bucket))
	if err != nil {
		return fileSystem{}, err
	}
	revision, err := harness.Warm(ctx, nodes.Addresses, harness.BucketURL)
	if err != nil {
		return fileSystem{}, err
	}
	dir := filepath.Join(r.Dir, "kvd")
	return mount(ctx, r, dir, r.Program("kvd"), "mount", harness.BucketURL, dir,
		"--revision="+revision, "--endpoints="+strings.Join(nodes.Addresses, ","))
}

// mountWithoutCluster mounts the bucket with an empty local cache.
func mountWithoutCluster(ctx context.Context, r *harness.Run, bucket *s3test.Server) (fileSystem, error) {
	dir := filepath.Join(r.Dir, "kvd")
	cacheDir := "KVD_CACHE_DIR=" + filepath.Join(r.Dir, "cache")
	kvd := r.Program("kvd")
	mounted, err := mount(ctx, r, dir, "env", cacheDir, kvd, "mount", bucket.BucketURL(harness.Bucket), dir)
	if err != nil {
		return fileSystem{}, err
	}
	// The local cache is a process of its own, which would outlive the mount.
	r.Cleanup(func() {
		ctx := context.WithoutCancel(ctx)
		unmountErr := harness.RunQuietly(ctx, "env", cacheDir, kvd, "unmount", dir)
		cleanErr := harness.RunQuietly(ctx, "env", cacheDir, kvd, "clean")
		if err := errors.Join(unmountErr, cleanErr); err != nil {
			r.Logf("stop the local cache: %v", err)
		}
	})
	return mounted, nil
}

func mountRclone(ctx context.Context, r *harness.Run, bucket *s3test.Server) (fileSystem, error) {
	dir := filepath.Join(r.Dir, "rclone")
	command, err := r.RcloneCommand(ctx, bucket, dir, dir+"-cache")
	if err != nil {
		return fileSystem{}, err
	}
	return mount(ctx, r, dir, command...)
}

// mountJuiceFS copies the files into a new volume, because JuiceFS has its own format.
func mountJuiceFS(ctx context.Context, r *harness.Run, program, root string) (fileSystem, error) {
	r.Describe("JuiceFS", harness.VersionOf(program, "--version"))
	minio, err := r.StartMinIO(ctx)
	if err != nil {
		return fileSystem{}, err
	}
	dir := filepath.Join(r.Dir, "juicefs")
	metadata := "sqlite3://" + dir + ".db"
	err = daemon.WaitReady(ctx, "the JuiceFS volume", nil, func(ctx context.Context) error {
		return harness.RunQuietly(ctx, program, "format", "--storage=minio",
			"--bucket=http://"+minio.Addresses[0]+"/juicefs",
			"--access-key="+harness.MinIOKey, "--secret-key="+harness.MinIOKey, metadata, "volume")
	})
	if err != nil {
		return fileSystem{}, err
	}
	mounted, err := mount(ctx, r, dir, program, "mount", "--no-usage-report", "--cache-dir", dir+"-cache",
		"--attr-cache=3600", "--entry-cache=3600", "--dir-entry-cache=3600", "--open-cache=3600", metadata, dir)
	if err != nil {
		return fileSystem{}, err
	}
	mounted.dir = filepath.Join(dir, "files") // the top directory has JuiceFS's control files
	return mounted, harness.RunQuietly(ctx, "cp", "-r", root, mounted.dir)
}
