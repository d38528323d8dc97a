package filesystem

import (
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestOnlyLogsAreCommittedWhileOpen(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		m := s.mount()
		m.startWriting("checkpoint", replacing, "half")
		m.startWriting("checkpoint", appending, " and more")
		m.mustOpen("empty", appending)
		log := m.startWriting("log", appending, "first")
		time.Sleep(logInterval / 2)
		require.Empty(t, s.all())
		time.Sleep(logInterval)
		require.Equal(t, contents{"empty": "", "log": "first"}, s.all())

		require.NoError(t, log.write(" second"))
		time.Sleep(2 * logInterval)
		require.Equal(t, contents{"empty": "", "log": "first second"}, s.all())
	})
}

func TestLogsShareOneMemoryLimit(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		m := s.mount()
		large := m.startWriting("large", appending, strings.Repeat("x", maxAppendedBytes-2))
		small := m.startWriting("small", appending, "1")
		require.Empty(t, s.all())
		require.NoError(t, small.write("2"))
		require.Equal(t, contents{"small": "12"}, s.all())

		require.NoError(t, m.remove("large"))
		require.NoError(t, large.close())
		require.Zero(t, m.fs.appendedBytes.Load())
	})
}

func TestImmutableLogIsCommittedOnce(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := startCluster(t).namespace(t, admin.NamespaceSpec{Immutable: true})
		m := s.mount()
		log := m.startWriting("log", appending, "first")
		time.Sleep(2 * logInterval)
		require.NoError(t, log.write(" second"))
		require.NoError(t, log.close())
		require.ErrorIs(t, m.writeFile("log", replacing, "third"), syscall.EPERM)
		require.ErrorIs(t, m.remove("log"), syscall.EPERM)
		require.Equal(t, "first second", s.get("log"))
	})
}

func TestOpenFileFollowsOnlyAppends(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		s.put(contents{"log": "a"})
		m := s.mount()
		otherHost := s.mount()
		tail := m.mustOpen("log", reading)
		require.Equal(t, "a", tail.mustRead())

		require.NoError(t, otherHost.writeFile("log", appending, "b"))
		require.Equal(t, "ab", tail.mustRead())
		require.Equal(t, []int64{int64(len("a"))}, m.notified.take().pagesFrom, "the last page was padded with zeros")

		require.NoError(t, otherHost.writeFile("log", appending, "c"))
		require.Equal(t, tail.node, m.mustLookup("log").NodeId, "a lookup keeps the inode")

		require.NoError(t, otherHost.writeFile("log", appending, "d"))
		status := m.fs.Open(nil, &fuse.OpenIn{InHeader: tail.header()}, &fuse.OpenOut{})
		require.NoError(t, errorOf(status), "so does the open of a cached name")
		require.Equal(t, "abcd", tail.mustRead())

		s.put(contents{"log": "longer, but unrelated"})
		require.Equal(t, "abcd", tail.mustRead())
		require.NotEqual(t, tail.node, m.mustLookup("log").NodeId)
	})
}

// The mount has never seen the start of this log, so it cannot tell a rewrite from an append.
func TestOpenReaderOfALargeLogNeverMixesVersions(t *testing.T) {
	const copiedSize = 16 * mib // from which the bucket copies the old bytes of an append
	b := startBucket(t)
	b.Put("log", make([]byte, copiedSize))
	m := b.direct().mount()
	log := m.mustOpen("log", appending)
	appendLine := func() {
		require.NoError(t, log.write("ours\n"))
		require.NoError(t, log.sync())
	}
	rewrite := func(firstByte byte) {
		old, _ := b.Get("log")
		b.Put("log", slices.Concat([]byte{firstByte}, old.Bytes()[1:], []byte("theirs\n")))
	}
	readFirstByte := func(d *descriptor) (string, error) {
		in := fuse.ReadIn{InHeader: d.header(), Fh: d.handle, Size: 1}
		if d.directIO {
			in.ReadFlags = fuse.READ_LOCKOWNER
		}
		result, status := m.fs.Read(nil, &in, make([]byte, 1))
		if !status.Ok() {
			return "", errorOf(status)
		}
		defer result.Done()
		data, _ := result.Bytes(nil)
		return string(data), nil
	}
	requireFirstByte := func(d *descriptor, want string) {
		t.Helper()
		got, err := readFirstByte(d)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}

	appendLine()
	first := m.mustOpen("log", reading)
	appendLine()
	requireFirstByte(first, "\x00")

	rewrite('a')
	appendLine()
	require.ErrorIs(t, failure(readFirstByte(first)), syscall.ESTALE, "an append has found the new version")
	second := m.mustOpen("log", reading)
	requireFirstByte(second, "a")
	mapping := *second
	mapping.directIO = false
	require.ErrorIs(t, failure(readFirstByte(&mapping)), syscall.ESTALE, "the first reader would get this page")

	rewrite('b')
	third := m.mustOpen("log", reading)
	require.ErrorIs(t, failure(readFirstByte(second)), syscall.ESTALE, "an open has found the new version")
	requireFirstByte(third, "b")

	m.crash()
	require.ErrorIs(t, failure(readFirstByte(second)), syscall.ESTALE, "a restart keeps the handle stale")
	appendLine()
	editor := m.mustOpen("log", updating)
	requireFirstByte(editor, "b")
	rewrite('c')
	appendLine()
	require.ErrorIs(t, editor.write("B"), syscall.ESTALE)
	require.ErrorIs(t, editor.close(), syscall.ESTALE)

	stored, _ := b.Get("log")
	require.Equal(t, "c", string(stored.Bytes()[:1]))
	require.Equal(t, "ours\nours\ntheirs\nours\ntheirs\nours\ntheirs\nours\n", string(stored.Bytes()[copiedSize:]))
}

func TestWriterOfALogThatIsGoneMustOpenItAgain(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		s.put(contents{"replaced": "old", "removed": "old"})
		m := s.mount()
		logs := []*descriptor{m.mustOpen("replaced", appending), m.mustOpen("removed", appending)}
		s.put(contents{"replaced": "theirs"})
		s.delete("removed")
		for _, log := range logs {
			require.NoError(t, log.write("ours"))
			require.ErrorIs(t, log.sync(), syscall.ESTALE)
			require.ErrorIs(t, log.write("more"), syscall.ESTALE)
		}
		require.Equal(t, contents{"replaced": "theirs"}, m.walk())
	})
}

func TestCreatingALogKeepsTheLinesOfAnotherHost(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		silent := s.mount().mustOpen("log", appending)
		require.NoError(t, s.mount().writeFile("log", appending, "line"))
		require.NoError(t, silent.close())
		require.Equal(t, "line", s.get("log"))
	})
}
