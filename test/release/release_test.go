//go:build release

// Package release checks the files that "make release" has built.
package release

import (
	"archive/zip"
	"crypto/rand"
	"debug/elf"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

const releaseDir = "../../artifacts/release"

// An architecture has a name in Go, one in wheel tags and QEMU, and a number in ELF files.
type architecture struct {
	goarch, machine string
	elf             elf.Machine
}

var (
	amd64         = architecture{"amd64", "x86_64", elf.EM_X86_64}
	arm64         = architecture{"arm64", "aarch64", elf.EM_AARCH64}
	architectures = []architecture{amd64, arm64}
)

// file returns the absolute path of the only file of the release that matches a pattern.
func file(t *testing.T, format string, args ...any) string {
	t.Helper()
	pattern, err := filepath.Abs(filepath.Join(releaseDir, fmt.Sprintf(format, args...)))
	require.NoError(t, err)
	matches, err := filepath.Glob(pattern)
	require.NoError(t, err)
	require.Len(t, matches, 1, pattern)
	return matches[0]
}

func run(t *testing.T, program string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	require.NoError(t, err, "%s %v: %s", program, args, out)
	return string(out)
}

func read(t *testing.T, name string) string {
	t.Helper()
	data, err := os.ReadFile(name)
	require.NoError(t, err)
	return string(data)
}

func requireMachine(t *testing.T, program string, arch architecture) {
	t.Helper()
	f, err := elf.Open(program)
	require.NoError(t, err)
	defer func() { _ = f.Close() }()
	require.Equal(t, arch.elf, f.Machine, program)
}

// unpack extracts the archive of an architecture, and returns its directory.
func unpack(t *testing.T, arch architecture) string {
	dir := t.TempDir()
	run(t, "tar", "-xf", file(t, "*_%s.tar.gz", arch.goarch), "--strip-components=1", "-C", dir)
	return dir
}

// emulated returns a script that runs a program under QEMU.
func emulated(t *testing.T, program string, arch architecture) string {
	script := fmt.Sprintf("#!/bin/sh\nexec qemu-%[1]s -L /usr/%[1]s-linux-gnu %[2]s \"$@\"\n", arch.machine, program)
	require.NoError(t, os.WriteFile(program+".sh", []byte(script), 0o755))
	return program + ".sh"
}

func TestChecksumsCoverEveryFile(t *testing.T) {
	t.Chdir(releaseDir)
	entries, err := os.ReadDir(".")
	require.NoError(t, err)
	checked := run(t, "sha256sum", "--check", "SHA256SUMS")
	require.Equal(t, len(entries)-1, strings.Count(checked, ": OK\n"))
}

func TestArchivesAndPackages(t *testing.T) {
	for _, arch := range architectures {
		dir := unpack(t, arch)
		for _, program := range []string{"kvd", "kvctl", "kvd-s3"} {
			requireMachine(t, filepath.Join(dir, program), arch)
		}
		for _, name := range []string{"LICENSE", "completions/zsh/_kvctl", "systemd/kvd.service"} {
			require.FileExists(t, filepath.Join(dir, name))
		}
		notices := read(t, filepath.Join(dir, "NOTICES"))
		require.Contains(t, notices, "github.com/hashicorp/memberlist@")
		require.Contains(t, notices, "Mozilla Public License, version 2.0")
		require.Contains(t, read(t, file(t, "*_%s.tar.gz.sbom.json", arch.goarch)), "go.etcd.io/raft/v3")

		root := t.TempDir()
		run(t, "dpkg-deb", "--extract", file(t, "*_%s.deb", arch.goarch), root)
		requireMachine(t, root+"/usr/bin/kvd", arch)
		require.FileExists(t, root+"/usr/share/doc/kvd/NOTICES")
	}
	require.Contains(t, run(t, "tar", "-tf", file(t, "kvd-*.tgz")), "kvd/Chart.yaml")
}

func TestWheels(t *testing.T) {
	for _, arch := range architectures {
		wheel, err := zip.OpenReader(file(t, "kvd_cache-*-manylinux_*_%s.whl", arch.machine))
		require.NoError(t, err)
		dir := t.TempDir()
		require.NoError(t, os.CopyFS(dir, wheel))
		require.NoError(t, wheel.Close())
		requireMachine(t, dir+"/kvd/kvd-agent", arch)
		agent, err := os.Stat(dir + "/kvd/kvd-agent")
		require.NoError(t, err)
		require.NotZero(t, agent.Mode()&0o100, "the agent must be executable")
		notices, err := fs.Glob(os.DirFS(dir), "*.dist-info/*/NOTICES")
		require.NoError(t, err)
		require.Len(t, notices, 1)
	}
}

// TestVersion checks that the files and their programs have the version's number.
func TestVersion(t *testing.T) {
	number := buildinfo.Version()
	dir := unpack(t, amd64)
	for _, program := range []string{"kvd", "kvctl", "kvd-s3"} {
		require.Contains(t, run(t, filepath.Join(dir, program), "version"), program+" "+number+"\n")
	}
	// Debian and Python spell a release candidate in their own ways.
	number, _, _ = strings.Cut(number, "-")
	deb := run(t, "dpkg-deb", "--field", file(t, "*_amd64.deb"), "Version")
	require.True(t, strings.HasPrefix(deb, number), "the package has the version %s", deb)
	require.FileExists(t, file(t, "kvd_cache-%s*_x86_64.whl", number))
	require.FileExists(t, file(t, "kvd-%s*.tgz", number))
}

// TestArm64 runs a cluster of arm64 nodes under QEMU, with clients of both architectures.
func TestArm64(t *testing.T) {
	dir := unpack(t, arm64)
	kvd := emulated(t, dir+"/kvd", arm64)
	require.Contains(t, run(t, kvd, "version"), "verbs built in")
	run(t, emulated(t, dir+"/kvd-s3", arm64), "--version")

	bucket := t.TempDir()
	sample := strings.Repeat(rand.Text(), 200_000)
	require.NoError(t, os.WriteFile(bucket+"/sample", []byte(sample), 0o644))
	cluster, err := devcluster.Start(t.Context(), devcluster.Config{
		Binary: kvd,
		Dir:    t.TempDir(),
		Nodes:  3,
		Memory: 1 << 30,
		Args:   []string{"--shards", "4", "--store", "file://" + bucket},
	})
	require.NoError(t, err)
	defer func() { require.NoError(t, cluster.Stop(t.Context())) }()
	t.Setenv("KVD_ENDPOINTS", strings.Join(cluster.Endpoints(), ","))

	armClient := emulated(t, dir+"/kvctl", arm64)
	run(t, armClient, "--timeout", "1m", "namespace", "create", "data", "--origin", "file://"+bucket, "--writable")
	for i, kvctl := range []string{armClient, unpack(t, amd64) + "/kvctl"} {
		// Shared memory needs robust futexes, which QEMU does not emulate.
		for _, transport := range []string{"grpc", "tcp"} {
			do := func(args ...string) string {
				return run(t, kvctl, append([]string{"--timeout", "1m", "-n", "data", "--transport", transport}, args...)...)
			}
			require.True(t, do("get", "sample") == sample, "%s read other bytes over %s", kvctl, transport)
			key := fmt.Sprintf("checkpoint-%d-%s", i, transport)
			do("put", key, "--file", bucket+"/sample")
			do("flush")
			require.True(t, read(t, filepath.Join(bucket, key)) == sample, "%s uploaded other bytes", kvctl)
		}
	}
}
