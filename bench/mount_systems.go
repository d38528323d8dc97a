package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/ports"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

// The names of the systems that the results compare.
const (
	localFiles   = "local files"
	kvdRevision  = "kvd at a revision"
	kvdHead      = "kvd"
	rcloneCached = "rclone, disk cache"
)

// A mountedSystem is a directory that shows the benchmark's data.
type mountedSystem struct {
	name  string
	dir   string
	cache string // the system's disk cache, if it has one
}

// dropPages removes the system's files from the kernel's page cache, but not their names.
func (s mountedSystem) dropPages() error {
	drop := func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		return unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
	}
	unix.Sync() // dirty pages cannot be dropped
	err := filepath.WalkDir(s.dir, drop)
	if err == nil && s.cache != "" {
		err = filepath.WalkDir(s.cache, drop)
	}
	return err
}

// mountTestbed starts and stops the systems of the mount benchmark.
type mountTestbed struct {
	*benchRun
	kvd       string // path of the binary
	origin    string // directory that holds the data
	endpoints []string
	// bucket serves objects, to which small files are written.
	bucket  *s3test.Server
	objects *s3test.Memory

	processes []*process
	mounts    []string
}

func (b *mountTestbed) endpointsFlag() string { return "--endpoints=" + strings.Join(b.endpoints, ",") }

func (b *mountTestbed) close() {
	for _, dir := range b.mounts {
		if unix.Unmount(dir, unix.MNT_DETACH) != nil {
			_ = exec.Command("fusermount3", "-u", "-z", dir).Run()
		}
	}
	for _, p := range b.processes {
		p.stop()
	}
}

// warm lists the origin again and loads it into the nodes' memory.
func (b *mountTestbed) warm(ctx context.Context) error {
	c, err := client.Dial(ctx, client.Config{Endpoints: b.endpoints, Namespace: mountNamespace})
	if err != nil {
		return err
	}
	defer c.Close()
	if _, err := c.Refresh(ctx, nil, client.RefreshOptions{}); err != nil {
		return err
	}
	_, err = c.Warm(ctx, nil, client.WarmOptions{})
	return err
}

// mount runs a command in which the words DIR and CACHE stand for a new mount point and a directory for
// a disk cache.
func (b *mountTestbed) mount(ctx context.Context, name string, command ...string) (mountedSystem, error) {
	home := filepath.Join(b.dir, fmt.Sprint("mount", len(b.mounts)))
	s := mountedSystem{name: name, dir: filepath.Join(home, "files"), cache: filepath.Join(home, "cache")}
	if err := errors.Join(os.MkdirAll(s.dir, 0o700), os.MkdirAll(s.cache, 0o700)); err != nil {
		return s, err
	}
	command = slices.Clone(command)
	for i, word := range command {
		switch word {
		case "DIR":
			command[i] = s.dir
		case "CACHE":
			command[i] = s.cache
		}
	}
	p, err := startProcess(home, name, command[0], command[1:]...)
	if err != nil {
		return s, err
	}
	b.processes = append(b.processes, p)
	b.mounts = append(b.mounts, s.dir)
	return s, waitReady(ctx, name, []*process{p}, func(context.Context) error { return checkMounted(s.dir) })
}

func checkMounted(dir string) error {
	var stat unix.Statfs_t
	if err := unix.Statfs(dir, &stat); err != nil || stat.Type == unix.FUSE_SUPER_MAGIC {
		return err
	}
	return errors.New("not mounted")
}

func (b *mountTestbed) mountKVD(ctx context.Context, name, namespace string, flags ...string) (mountedSystem, error) {
	return b.mount(ctx, name, append([]string{b.kvd, "mount", namespace, "DIR", b.endpointsFlag()}, flags...)...)
}

// mountAll returns every system that can be read.
func (b *mountTestbed) mountAll(ctx context.Context) ([]mountedSystem, error) {
	if err := b.warm(ctx); err != nil {
		return nil, err
	}
	systems := []mountedSystem{{name: localFiles, dir: b.origin}}
	var errs []error
	add := func(s mountedSystem, err error) {
		systems = append(systems, s)
		errs = append(errs, err)
	}
	add(b.mountKVD(ctx, kvdRevision, mountNamespace, "--snapshot"))
	add(b.mountKVD(ctx, kvdHead, mountNamespace))
	add(b.mountKVD(ctx, kvdRevision+", TCP", mountNamespace, "--snapshot", "--transport=tcp"))

	rclone, err := installServer(ctx, "conda-bin.sh", "rclone", "rclone")
	if err != nil {
		return nil, err
	}
	s3fs, err := installServer(ctx, "conda-bin.sh", "s3fs", "s3fs-fuse")
	if err != nil {
		return nil, err
	}
	s3, err := b.startMinIO(ctx, rclone)
	if err != nil {
		return nil, err
	}
	b.report.Notes = append(b.report.Notes, versionOf(rclone, "version"), versionOf(s3fs, "--version"))
	add(b.mount(ctx, rcloneCached, s3.command(rclone, "mount", "s3:data", "DIR", "--read-only", "--use-server-modtime",
		"--vfs-cache-mode=full", "--cache-dir", "CACHE", "--dir-cache-time=1h", "--attr-timeout=1h")...))
	add(b.mount(ctx, "s3fs-fuse", s3.command(s3fs, "data", "DIR", "-f", "-o",
		"ro,use_path_request_style,stat_cache_expire=3600,url="+s3.url)...))
	if juicefs, err := exec.LookPath("juicefs"); err == nil {
		add(b.mountJuiceFS(ctx, juicefs, s3))
	} else {
		b.report.Notes = append(b.report.Notes, "juicefs is not on PATH, so it was not measured")
	}
	return systems, errors.Join(errs...)
}

// minIO is a local S3 server whose bucket "data" holds a copy of the origin.
type minIO struct{ url string }

const minIOKey = "benchmark" // both the access key and the secret

// command returns a command line that runs a program with the server's address and credentials.
func (s minIO) command(program string, args ...string) []string {
	return append([]string{
		"env", "-u", "AWS_CA_BUNDLE", "MINIO_ROOT_USER=" + minIOKey, "MINIO_ROOT_PASSWORD=" + minIOKey,
		"MINIO_UPDATE=off", "MINIO_BROWSER=off",
		"AWS_ACCESS_KEY_ID=" + minIOKey, "AWS_SECRET_ACCESS_KEY=" + minIOKey,
		"RCLONE_CONFIG_S3_TYPE=s3", "RCLONE_CONFIG_S3_PROVIDER=Minio",
		"RCLONE_CONFIG_S3_ENV_AUTH=true", "RCLONE_CONFIG_S3_ENDPOINT=" + s.url,
		program,
	}, args...)
}

func (s minIO) run(ctx context.Context, program string, args ...string) error {
	return runQuietly(ctx, "env", s.command(program, args...)[1:]...)
}

func (b *mountTestbed) startMinIO(ctx context.Context, rclone string) (minIO, error) {
	program, err := installServer(ctx, "conda-bin.sh", "minio", "minio-server")
	if err != nil {
		return minIO{}, err
	}
	free, err := ports.Take("127.0.0.1", 1)
	if err != nil {
		return minIO{}, err
	}
	s := minIO{url: "http://" + loopback(free[0])}
	command := s.command(program, "server", "--address", loopback(free[0]), "data")
	p, err := startProcess(filepath.Join(b.dir, "minio"), "minio", command[0], command[1:]...)
	if err != nil {
		return s, err
	}
	b.processes = append(b.processes, p)
	err = waitReady(ctx, "MinIO", []*process{p}, func(ctx context.Context) error {
		return s.run(ctx, rclone, "mkdir", "s3:data")
	})
	if err != nil {
		return s, err
	}
	return s, s.run(ctx, rclone, "copy", b.origin, "s3:data")
}

// mountJuiceFS copies the data into a new volume, because JuiceFS has its own format.
func (b *mountTestbed) mountJuiceFS(ctx context.Context, program string, s3 minIO) (mountedSystem, error) {
	metadata := "sqlite3://" + filepath.Join(b.dir, "juicefs.db")
	err := s3.run(ctx, program, "format", "--storage=minio", "--bucket="+s3.url+"/juicefs",
		"--access-key="+minIOKey, "--secret-key="+minIOKey, metadata, "volume")
	if err != nil {
		return mountedSystem{}, err
	}
	s, err := b.mount(ctx, "JuiceFS, disk cache", s3.command(program, "mount", "--no-usage-report", "--cache-dir", "CACHE",
		"--attr-cache=3600", "--entry-cache=3600", "--dir-entry-cache=3600", "--open-cache=3600", metadata, "DIR")...)
	if err != nil {
		return s, err
	}
	return s, runQuietly(ctx, "cp", "-r", b.origin+"/.", s.dir)
}
