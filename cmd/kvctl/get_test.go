package main

import (
	"io"
	"log/slog"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

type stringFile struct{ *strings.Reader }

func (stringFile) Close() error { return nil }

func TestReadCurrent(t *testing.T) {
	for name, tt := range map[string]struct {
		gone    int   // versions that disappear
		after   int64 // bytes that are read of each of those
		removed bool  // whether the first version has no successor
		output  string
		err     error
	}{
		"unchanged":         {output: "first"},
		"replaced":          {gone: 1, output: "second"},
		"replaced twice":    {gone: 2, err: kvd.ErrChanged},
		"replaced mid-read": {gone: 1, after: 2, output: "fi", err: kvd.ErrChanged},
		"removed mid-read":  {gone: 1, after: 2, removed: true, output: "fi", err: kvd.ErrNotFound},
	} {
		t.Run(name, func(t *testing.T) {
			versions := []string{"first", "second", "third"}
			opened := 0
			open := func(opts ...core.ReadOption) (stringFile, error) {
				opened++
				require.Equal(t, opened > 1, slices.Contains(opts, core.Uncounted()), "a get counts once")
				if tt.removed && opened > 1 {
					return stringFile{}, kvd.ErrNotFound
				}
				return stringFile{strings.NewReader(versions[opened-1])}, nil
			}
			var output strings.Builder
			err := readCurrent(open, func(f stringFile) error {
				if opened > tt.gone {
					_, err := f.WriteTo(&output)
					return err
				}
				_, err := io.CopyN(&output, f, tt.after)
				require.NoError(t, err)
				return kvd.ErrChanged
			})
			require.ErrorIs(t, err, tt.err)
			require.Equal(t, tt.output, output.String())
		})
	}
}

func TestExplainReadSeparatesDataFromLookup(t *testing.T) {
	st := kvd.Stats{Gets: []kvd.GetCount{{Transport: "grpc", Count: 1}}, Fallbacks: map[string]uint64{"no_table": 1}}
	var small, large strings.Builder
	explainRead(&small, st)
	require.Regexp(t, `^served via grpc .*\nfell back to gRPC 1 time: no_table\n$`, small.String())

	st.Chunks.Origin = 3
	st.Bytes = map[string]uint64{"grpc": 1 << 20, "tcp": 2 << 20, "verbs": 3 << 20}
	explainRead(&large, st)
	require.Regexp(t, `^data: 1.0 MiB via grpc, 2.0 MiB via tcp, 3.0 MiB via verbs \(one-sided\)
chunks: 0 from memory, 0 from disk, 0 from other nodes, 3 from the bucket
lookup served via grpc .*
lookup fell back to gRPC 1 time: no_table
$`, large.String())
}

func TestExplainReadSaysWhyATransportIsSlow(t *testing.T) {
	var out strings.Builder
	explainRead(&out, kvd.Stats{Peers: []kvd.PeerStats{
		{NodeID: 1, Connected: true, Transport: "shm", Reason: "preferred"},
		{NodeID: 2, Connected: true, Transport: "tcp", Reason: "verbs: no device"},
		{NodeID: 3, Connected: true, Transport: "tcp", Reason: "verbs: no device"},
		{NodeID: 4, Idle: true},
	}})
	require.Equal(t, "nodes 2, 3 are read over tcp: verbs: no device\n", out.String())
}

func TestGetPrefix(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		for _, pair := range []string{"p/a 1", "p/b 2", "q 3"} {
			sh.run("put " + pair)
		}
		require.Equal(t, "p/a\n1\np/b\n2\n", sh.run("get --prefix p/"))
		require.Equal(t, "a\nsample\n", sh.run("get s3://b/data --prefix"))
		require.Equal(t, sh.run("get p/a -o json")+sh.run("get p/b -o json"), sh.run("get --prefix p/ -o json"))
		require.ErrorIs(t, sh.try("get --prefix none/").err, kvd.ErrNotFound)
		require.ErrorContains(t, sh.try("get --prefix p/ --file f").err, "kvctl dump")
	})
}

func TestGetExplainsOnALineOfItsOwn(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		for _, value := range []string{"hello", "hello\n"} {
			require.NoError(t, sh.pipe(value, "put k").err)
			require.Empty(t, sh.try("get k").stderr)
			r := sh.try("get k -v")
			require.Equal(t, value, r.stdout)
			require.Regexp(t, `^hello\nserved via`, r.stdout+r.stderr)
		}
	})
}

func TestGetVerbosity(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("put k v")
		for line, want := range map[string]struct{ explains, logs bool }{
			"get k":                     {},
			"get k -v":                  {explains: true},
			"-v get k":                  {explains: true},
			"get k --verbose":           {explains: true},
			"get k --verbose=true":      {explains: true},
			"get k -vv --verbose=false": {},
			"get k -vv":                 {explains: true, logs: true},
			"-vv get k":                 {explains: true, logs: true},
			"-v get k --verbose":        {explains: true, logs: true},
		} {
			var stderr strings.Builder
			s := &settings{dialer: servertest.Dial}
			root := newRootWith(s)
			root.SetOut(io.Discard)
			root.SetErr(&stderr)
			root.SetArgs(strings.Fields("--transport=grpc --endpoints=" + sh.endpoint + " " + line))
			require.NoError(t, execute(t.Context(), root), line)
			require.Equal(t, want.explains, strings.Contains(stderr.String(), "served via"), line)
			require.Equal(t, want.logs, s.config().Logger.Enabled(t.Context(), slog.LevelDebug), line)
		}
	})
}
