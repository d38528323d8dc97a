package ports

import (
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTake(t *testing.T) {
	low, high := ephemeral()
	var a allocator
	defer func() { require.NoError(t, a.close()) }()
	seen := map[int]bool{}
	for range 4 {
		taken, err := a.take("127.0.0.1", blockSize)
		require.NoError(t, err)
		require.Len(t, taken, blockSize)
		for _, p := range taken {
			require.False(t, seen[p], "port %d was allocated twice", p)
			require.False(t, p >= low && p <= high, "port %d is in the ephemeral range", p)
			seen[p] = true
			l, err := net.Listen("tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(p)))
			require.NoError(t, err)
			require.NoError(t, l.Close())
		}
	}
	for _, first := range a.blocks {
		require.False(t, seen[first], "a block's lock port was allocated")
	}
	_, err := a.take("localhost", 1)
	require.ErrorContains(t, err, `"localhost"`)
}

// After cycling through all blocks, the allocator reuses ports but skips those in use.
func TestTakeWrapsAround(t *testing.T) {
	var a allocator
	defer func() { require.NoError(t, a.close()) }()
	first, err := a.take("127.0.0.1", 2)
	require.NoError(t, err)
	busy, err := net.Listen("tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(first[0])))
	require.NoError(t, err)
	// Other processes may use some ports, so the test cannot predict when the allocator starts to
	// reuse ports.
	taken := map[int]bool{first[0]: true, first[1]: true}
	again := 0
	for len(taken) <= maxBlocks*(blockSize-1) {
		p, err := a.take("127.0.0.1", 1)
		require.NoError(t, err)
		if taken[p[0]] {
			again = p[0]
			break
		}
		taken[p[0]] = true
	}
	require.NoError(t, busy.Close())
	require.Equal(t, first[1], again, "the oldest free port must be reused first")
	require.Len(t, a.blocks, maxBlocks)
	require.Greater(t, len(taken), maxBlocks*blockSize/2)
}

// If the port range is too small for the allocator to reserve blockSize consecutive ports, the
// kernel chooses the ports.
func TestTakeWithoutRange(t *testing.T) {
	for _, nothing := range [][2]int{{10000, 1023}, {10000, 9999}, {65000, 65040}} {
		a := allocator{portRange: func() (from, to int) { return nothing[0], nothing[1] }}
		taken, err := a.take("127.0.0.1", 60)
		require.NoError(t, err)
		seen := map[int]bool{}
		for _, p := range taken {
			require.Positive(t, p)
			require.False(t, seen[p])
			seen[p] = true
		}
		require.Empty(t, a.blocks)
		require.NoError(t, a.close())
	}
}

// Concurrent processes never receive the same port.
func TestTakeAcrossProcesses(t *testing.T) {
	const n = 3 * blockSize
	if os.Getenv("KVD_PORTS_CHILD") != "" {
		taken, err := Take("127.0.0.1", n)
		require.NoError(t, err)
		for _, p := range taken {
			_, _ = os.Stdout.WriteString("port " + strconv.Itoa(p) + "\n")
		}
		_, _ = os.Stdout.WriteString("drawn\n")
		_, _ = os.Stdin.Read(make([]byte, 1)) // Keep the ports reserved until the parent closes stdin.
		return
	}
	seen := map[string]bool{}
	type child struct {
		cmd *exec.Cmd
		in  interface{ Close() error }
		out *os.File
	}
	var children []child
	for range 3 {
		r, w, err := os.Pipe()
		require.NoError(t, err)
		cmd := exec.Command(os.Args[0], "-test.run", "^TestTakeAcrossProcesses$")
		cmd.Env = append(os.Environ(), "KVD_PORTS_CHILD=1")
		in, err := cmd.StdinPipe()
		require.NoError(t, err)
		cmd.Stdout, cmd.Stderr = w, os.Stderr
		require.NoError(t, cmd.Start())
		require.NoError(t, w.Close())
		children = append(children, child{cmd, in, r})
	}
	for _, c := range children {
		var text strings.Builder
		buf := make([]byte, 4096)
		for !strings.Contains(text.String(), "drawn\n") {
			k, err := c.out.Read(buf)
			require.NoError(t, err, "%s", text.String())
			text.Write(buf[:k])
		}
		for line := range strings.Lines(text.String()) {
			if port, ok := strings.CutPrefix(line, "port "); ok {
				require.False(t, seen[port], "port %s was allocated twice", port)
				seen[port] = true
			}
		}
	}
	require.Len(t, seen, 3*n)
	for _, c := range children {
		require.NoError(t, c.in.Close())
		require.NoError(t, c.cmd.Wait())
		require.NoError(t, c.out.Close())
	}
}

func TestRanges(t *testing.T) {
	for _, tc := range []struct {
		low, high int
		from, to  int
		what      string
	}{
		{low: 32768, high: 60999, from: 10000, to: 32767, what: "Linux default"},
		{low: 49152, high: 65535, from: 10000, to: 49151, what: "IANA's"},
		{low: 1024, high: 40000, from: 40001, to: 65535, what: "low ephemeral range"},
	} {
		from, to := outside(tc.low, tc.high)
		require.Equal(t, tc.from, from, tc.what)
		require.Equal(t, tc.to, to, tc.what)
	}
}
