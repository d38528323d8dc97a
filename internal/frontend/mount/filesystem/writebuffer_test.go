package filesystem

import (
	"os"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLargeFilesNeedLittleSpool(t *testing.T) {
	s := replicated(t)
	m := s.mount(withSpool(64 * kib))
	body := noise(minShared)
	want := "head" + body + "tail"

	// Like safetensors, set the size first. Like zip, go back to fill in a header.
	f := m.mustOpen("f", replacing)
	require.NoError(t, f.allocate(0, len(want)))
	require.NoError(t, f.write("????"+body[:mib]))
	require.NoError(t, f.writeAt("head", 0))
	require.NoError(t, f.write(body[mib:]+"tail"))
	require.NoError(t, f.close())
	requireSame(t, want, s.get("f"))

	require.NoError(t, m.writeFile("f", appending, body[:mib]))
	require.NoError(t, m.writeFile("f", updating, "HEAD"))
	require.NoError(t, m.truncate("f", len(want)+kib))
	requireSame(t, "HEAD"+body+"tail"+body[:kib], s.get("f"))
}

func TestFailedWriteFailsTheOpenFile(t *testing.T) {
	const spoolBytes = 64 * kib
	c := startCluster(t)
	for _, test := range []struct {
		name  string
		spool option
		want  error
	}{
		{name: "spool full", spool: withSpool(spoolBytes), want: syscall.ENOSPC},
		{name: "spool directory gone", spool: func(cfg *Config) { cfg.SpoolDir += "/gone" }, want: syscall.EIO},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := c.namespace(t, admin.NamespaceSpec{})
			s.put(contents{"f": "old"})
			m := s.mount(test.spool)
			f := m.startWriting("f", updating|os.O_TRUNC, "streamed")
			require.ErrorIs(t, f.writeAt(noise(spoolBytes+1), 0), test.want)

			require.Equal(t, "old", m.mustReadFile("f"))
			require.ErrorIs(t, f.write("more"), test.want)
			require.ErrorIs(t, failure(f.read()), test.want)
			require.ErrorIs(t, f.truncate(0), test.want)
			require.ErrorIs(t, f.sync(), test.want)
			require.ErrorIs(t, f.close(), test.want)
			require.Equal(t, "old", s.get("f"))
			m.requireNothingOpen()
			testutil.Eventually(t, "the kernel drops the name, and with it the written pages", func() bool {
				return slices.Contains(m.notified.take().names, "f")
			})
		})
	}
}

func TestEditsKeepTheContentTypeAndDropMetadata(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		const contentType = "text/csv"
		attributes := []core.WriteOption{core.ContentType(contentType), core.Metadata(map[string]string{"hash": "old"})}
		m := s.mount()
		write := func(flags int) func(string) error {
			return func(name string) error { return m.writeFile(name, flags, "x") }
		}
		// An edit of the large file refers to the old version's bytes instead of writing them again.
		for size, old := range map[string]string{"small": "old", "large": noise(minShared + kib)} {
			for _, test := range []struct {
				name      string
				change    func(name string) error
				keepsType bool
			}{
				{name: "edit", change: write(updating), keepsType: true},
				{name: "append", change: write(appending), keepsType: true},
				{name: "truncate", change: func(name string) error { return m.truncate(name, len(old)-1) }, keepsType: true},
				{name: "replace", change: write(replacing), keepsType: false},
			} {
				name := size + "-" + test.name
				require.NoError(t, failure(s.client.Put(t.Context(), []byte(name), []byte(old), attributes...)))
				require.NoError(t, test.change(name))
				info, err := s.client.Stat(t.Context(), []byte(name), core.WithAttributes())
				require.NoError(t, err)
				assert.Equal(t, test.keepsType, info.ContentType == contentType, name)
				assert.Empty(t, info.Metadata, name)
			}
		}
	})
}

func TestGoingBackInADirectWrite(t *testing.T) {
	const partSize = 8 * mib
	data := noise(3*partSize + mib) // The first part stays in memory, and the second has been sent.
	for _, test := range []struct {
		name   string
		flags  int
		offset int
		err    error
	}{
		{name: "to the first part", flags: replacing, offset: 0},
		{name: "to a part that was sent", flags: replacing, offset: partSize, err: syscall.EPERM},
		{name: "in a file that is open for reading too", flags: updating | os.O_CREATE, offset: partSize},
	} {
		t.Run(test.name, func(t *testing.T) {
			b := startBucket(t)
			f := b.direct().mount().startWriting("f", test.flags, data)
			require.ErrorIs(t, f.writeAt("patch", test.offset), test.err)
			require.ErrorIs(t, f.close(), test.err)
			object, exists := b.Get("f")
			require.Equal(t, test.err == nil, exists)
			if exists {
				requireSame(t, data[:test.offset]+"patch"+data[test.offset+len("patch"):], string(object.Bytes()))
			}
		})
	}
}
