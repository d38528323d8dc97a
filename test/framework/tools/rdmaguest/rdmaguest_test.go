//go:build linux

package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// parseArchive is an independent cpio decoder. It returns each entry's mode and content by name.
func parseArchive(t *testing.T, b []byte) map[string]string {
	t.Helper()
	got := map[string]string{}
	for at := 0; ; {
		require.GreaterOrEqual(t, len(b), at+110, "header at %d", at)
		h := string(b[at : at+110])
		require.Equal(t, "070701", h[:6], "magic at %d", at)
		field := func(i int) (n int) {
			_, err := fmt.Sscanf(h[6+8*i:14+8*i], "%08x", &n)
			require.NoError(t, err)
			return n
		}
		mode, size, nameSize := field(1), field(6), field(11)
		name := string(b[at+110 : at+110+nameSize-1])
		at = (at + 110 + nameSize + 3) &^ 3
		if name == "TRAILER!!!" {
			return got
		}
		require.NotContains(t, got, name, "duplicate entry")
		if parent := filepath.Dir(name); parent != "." {
			require.Contains(t, got, parent, "%s precedes its parent directory", name)
		}
		got[name] = fmt.Sprintf("%o %s", mode, b[at:at+size])
		at = (at + size + 3) &^ 3
	}
}

func TestArchive(t *testing.T) {
	var b bytes.Buffer
	a := newArchive(&b)
	a.text("/usr/bin/prog", 0o755, "code")
	a.text("usr/bin/prog", 0o755, "duplicate")
	a.symlink("bin", "usr/bin")
	a.char("dev/null", 0o666, 1, 3)
	for n := range 9 { // Cover every padding length for names and contents.
		a.text("pad/"+strings.Repeat("n", n+1), 0o644, strings.Repeat("c", n))
	}
	require.NoError(t, a.close())
	require.True(t, a.names["usr/bin/prog"])
	require.False(t, a.names["usr/bin/other"])
	got := parseArchive(t, b.Bytes())
	require.Equal(t, "100755 code", got["usr/bin/prog"])
	require.Equal(t, "120777 usr/bin", got["bin"])
	require.Equal(t, "20666 ", got["dev/null"])
	require.Equal(t, "40755 ", got["usr"])
	for n := range 9 {
		require.Equal(t, "100644 "+strings.Repeat("c", n), got["pad/"+strings.Repeat("n", n+1)])
	}
}

func TestArchiveInvalidSize(t *testing.T) {
	a := newArchive(io.Discard)
	a.file("f", 0o644, 10, strings.NewReader("short"))
	require.ErrorContains(t, a.close(), "5 of 10 bytes")
	a = newArchive(io.Discard)
	a.file("f", 0o644, 1<<32, strings.NewReader(""))
	require.ErrorContains(t, a.close(), "below 4 GiB")
}

func TestParseControl(t *testing.T) {
	c, err := parseControl(`Package: linux-headers-6.1.0-57-amd64
Version: 6.1.192-3
Depends: linux-headers-6.1.0-57-common (= 6.1.192-3), linux-kbuild-6.1 (>= 6.1.192-3), gcc:any | clang (>> 1)
Description: no
 Version: of a description

Package: linux-headers-6.1.0-57-amd64
Version: 6.1.1
`)
	require.NoError(t, err)
	require.Equal(t, control{
		"linux-headers-6.1.0-57-amd64", "6.1.192-3", []string{"linux-headers-6.1.0-57-common", "linux-kbuild-6.1", "gcc"},
	}, c)
	for _, bad := range []string{"", "N: no package\n", "Package: x\n"} {
		_, err := parseControl(bad)
		require.Error(t, err)
	}
}

func TestResolveKernel(t *testing.T) {
	known := map[string]control{}
	add := func(name, version string, depends ...string) { known[name] = control{name, version, depends} }
	show := func(pkg string) (control, error) {
		if c, ok := known[pkg]; ok {
			return c, nil
		}
		return control{}, errors.New("no package " + pkg)
	}
	add("linux-image-amd64", "6.1.192-3", "linux-image-6.1.0-57-amd64")
	add("linux-image-6.1.0-57-amd64", "6.1.192-3", "kmod", "initramfs-tools")
	add("linux-source-6.1", "6.1.192-3", "xz-utils")
	add("linux-headers-6.1.0-57-amd64", "6.1.192-3", "linux-headers-6.1.0-57-common", "linux-kbuild-6.1",
		"linux-compiler-gcc-12-x86")
	add("linux-headers-6.1.0-57-common", "6.1.192-3")
	add("linux-kbuild-6.1", "6.1.192-3", "libelf1")
	k, err := resolveKernel(show)
	require.NoError(t, err)
	require.Equal(t, "6.1.0-57-amd64", k.release)
	require.Equal(t, "6.1", k.series)
	require.Equal(t, map[string]string{
		"linux-image-6.1.0-57-amd64": "6.1.192-3", "linux-source-6.1": "6.1.192-3",
		"linux-headers-6.1.0-57-amd64": "6.1.192-3", "linux-headers-6.1.0-57-common": "6.1.192-3",
		"linux-kbuild-6.1": "6.1.192-3",
	}, k.deps)
	before := k.key()

	add("linux-image-6.1.0-57-amd64", "6.1.193-1")
	k, err = resolveKernel(show)
	require.NoError(t, err)
	require.NotEqual(t, before, k.key(), "the cache key must depend on the package version")

	delete(known, "linux-headers-6.1.0-57-common")
	_, err = resolveKernel(show)
	require.ErrorContains(t, err, "linux-headers-6.1.0-57-common")

	add("linux-image-amd64", "7", "something-else")
	_, err = resolveKernel(show)
	require.ErrorContains(t, err, "something-else")
}

func TestLoadOrder(t *testing.T) {
	deps := map[string][]string{
		"rxe.ko": {"uverbs", "tunnel"}, "uverbs.ko": {"core"}, "core.ko": nil, "tunnel.ko": nil, "siw-x.ko": {"core", "crc"},
	}
	index := map[string]string{
		"rxe": "rxe.ko", "uverbs": "uverbs.ko", "core": "core.ko", "tunnel": "tunnel.ko", "siw_x": "siw-x.ko",
	}
	builtin := parseBuiltin("kernel/lib/crc.ko\nkernel/x/some-thing.ko\n")
	require.True(t, builtin["some_thing"])
	read := func(f string) ([]string, error) { return deps[f], nil }
	order, err := loadOrder([]string{"rxe", "siw-x"}, index, builtin, read)
	require.NoError(t, err)
	require.Equal(t, []string{"core.ko", "uverbs.ko", "tunnel.ko", "rxe.ko", "siw-x.ko"}, order)

	_, err = loadOrder([]string{"siw-x"}, index, nil, read)
	require.ErrorContains(t, err, "module crc, needed by siw_x")
	deps["core.ko"] = []string{"rxe"}
	_, err = loadOrder([]string{"rxe"}, index, builtin, read)
	require.ErrorContains(t, err, "cycle")
}

func TestParseDepends(t *testing.T) {
	require.Equal(t, []string{"a", "b_c"}, parseDepends([]byte("license=GPL\x00depends=a,b_c\x00name=x\x00")))
	require.Empty(t, parseDepends([]byte("license=GPL\x00depends=\x00")))
	require.Empty(t, parseDepends(nil))
}

func TestUnpackKernel(t *testing.T) {
	dir := t.TempDir()
	image := filepath.Join(dir, "vmlinuz")
	kernel := filepath.Join(dir, "vmlinux")
	require.NoError(t, os.WriteFile(image, []byte("setup code"), 0o644))
	require.ErrorIs(t, unpackKernel(t.Context(), image, kernel), errNotXZ)

	const build = `{ printf 'setup code'; printf kernel | xz; printf decompressor; } >"$0"`
	require.NoError(t, exec.Command("sh", "-c", build, image).Run())
	require.NoError(t, unpackKernel(t.Context(), image, kernel))
	got, err := os.ReadFile(kernel)
	require.NoError(t, err)
	require.Equal(t, "kernel", string(got))
}

func TestFrames(t *testing.T) {
	var wire, stdout, stderr bytes.Buffer
	f := &frameWriter{w: &wire}
	_, err := io.WriteString(stream{f, kindStdout}, "out\n\x00\xff")
	require.NoError(t, err)
	_, err = io.WriteString(stream{f, kindStderr}, "err")
	require.NoError(t, err)
	require.NoError(t, f.send(frame{Kind: kindExit, Code: 3}))

	code, err := receiver{&stdout, &stderr}.receive(&wire)
	require.NoError(t, err)
	require.Equal(t, 3, code)
	require.Equal(t, "out\n\x00\xff", stdout.String())
	require.Equal(t, "err", stderr.String())
}

func TestReceiveErrors(t *testing.T) {
	for _, tc := range []struct{ wire, want string }{
		{"", "without an exit code"},
		{`{"Kind":"stdout","Data":"b3V0"}`, "without an exit code"},
		{`{"Kind":"error","Data":"bm8gZGV2aWNl"}`, "no device"},
		{`{"Kind":"news"}`, "unknown kind"},
		{"\x00\x00", "without an exit code"},
	} {
		_, err := receiver{io.Discard, io.Discard}.receive(strings.NewReader(tc.wire))
		require.ErrorContains(t, err, tc.want, tc.wire)
	}
}

func TestForwardedEnv(t *testing.T) {
	got := forwardedEnv([]string{"KVD_SEED=7", "HOME=/x", "KVD_GUEST=1", "AKVD_X=1"})
	require.Equal(t, []string{"KVD_SEED=7"}, got)
}

func TestAddWithLibs(t *testing.T) {
	sh, err := exec.LookPath("sh")
	require.NoError(t, err)
	a := newArchive(io.Discard)
	require.NoError(t, addWithLibs(a, sh, "/usr/bin/sh"))
	require.True(t, a.names["usr/bin/sh"])
	require.True(t, a.names["usr/lib/x86_64-linux-gnu/libc.so.6"])
	if runtime.GOARCH == "amd64" {
		require.True(t, a.names["usr/lib64/ld-linux-x86-64.so.2"])
	}

	text := filepath.Join(t.TempDir(), "text")
	require.NoError(t, os.WriteFile(text, []byte("x"), 0o644))
	require.NoError(t, addWithLibs(a, text, "/text"))
	require.True(t, a.names["text"])
	require.NoError(t, a.close())
}

func TestFind(t *testing.T) {
	_, err := find("no-such-program-here")
	require.ErrorContains(t, err, "no-such-program-here")
	p, err := find("sh")
	require.NoError(t, err)
	require.True(t, executable(p))
	_, err = find("/no/such/header.h")
	require.Error(t, err)
}

// A cached kernel is used only if it is complete.
func TestCachedKernel(t *testing.T) {
	base := t.TempDir()
	require.Nil(t, anyKernel(base))
	dir := filepath.Join(base, "kernel-"+cacheVersion+"-6.1-x")
	require.NoError(t, os.Mkdir(dir, 0o755))
	require.Nil(t, anyKernel(base), "an empty directory is not a kernel")
	for name, text := range map[string]string{
		"kernel.json": `{"Release":"6.1-x","Image":"vmlinux","Modules":["a.ko","b.ko"]}`, "vmlinux": "k", "a.ko": "a",
	} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
	}
	_, err := loadKernel(dir)
	require.ErrorContains(t, err, "damaged")
	require.NotErrorIs(t, err, os.ErrNotExist, "a damaged cache must not be reported as missing")
	require.Nil(t, anyKernel(base))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "b.ko"), []byte("b"), 0o644))
	require.Equal(t, &kernel{
		Release: "6.1-x",
		Image:   filepath.Join(dir, "vmlinux"),
		Modules: []string{filepath.Join(dir, "a.ko"), filepath.Join(dir, "b.ko")},
	}, anyKernel(base))
}

func TestProgram(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.WriteFile("prog", []byte("x"), 0o755))
	var c guestConfig
	require.NoError(t, c.setProgram([]string{"./prog", "-v"}))
	require.Equal(t, []string{"/job/prog", "-v"}, c.Argv)
	require.Equal(t, []copySpec{{"./prog", "/job/prog"}}, c.Copies)

	require.NoError(t, os.Mkdir("testdata", 0o755))
	c = guestConfig{}
	require.NoError(t, c.setProgram([]string{"sh", "-c", "true"}))
	require.Equal(t, []string{"sh", "-c", "true"}, c.Argv, "guest programs must keep their names")
	require.Equal(t, []copySpec{{"testdata", "/job/testdata"}}, c.Copies)
	require.ErrorIs(t, c.setProgram([]string{"./none"}), os.ErrNotExist)
}

// A program that counts as installed must also start, even if PATH lacks its directory.
func TestHostReadyExtendsPath(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	required := hostPackages
	t.Cleanup(func() { hostPackages = required })
	hostPackages = []struct{ file, pkg string }{{file: "/missing", pkg: "missing"}} // stops before the kernel is built
	_, err := hostReady(t.Context())
	require.Error(t, err)
	require.NoError(t, runIn(t.Context(), t.TempDir(), "sh", "-c", "ls"))
}
