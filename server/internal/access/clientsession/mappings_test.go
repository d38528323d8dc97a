package clientsession

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"os/exec"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/rdma"
)

// mapperEnv turns the test binary into a child process that maps memory with the given name.
const mapperEnv = "KVD_TEST_HOLD_MEMORY"

func init() {
	if name := os.Getenv(mapperEnv); name != "" {
		m, err := rdma.AllocMemory(name, 1<<20, rdma.MemoryOptions{Shareable: true})
		if err != nil {
			panic("mapper: failed to allocate memory") // the test cannot run without this memory
		}
		// Map the memory read-only, as a client does.
		if _, err := unix.Mmap(m.FD(), 0, 1<<20, unix.PROT_READ, unix.MAP_SHARED); err != nil {
			panic("mapper: failed to map memory") // the test cannot run without this mapping
		}
		_, _ = os.Stdout.WriteString("ready\n")
		_, _ = os.Stdin.Read(make([]byte, 1)) // blocks until the parent closes stdin
		os.Exit(0)
	}
}

func TestWatchStaleMappings(t *testing.T) {
	// The PID keeps concurrent test processes from seeing each other's memory.
	self := &kvdv1.Identity{ClusterId: "01234567", NodeId: uint64(os.Getpid()), BootId: 1}
	scan := func() string {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		var out bytes.Buffer
		WatchStaleMappings(ctx, self, clock.System, slog.New(slog.NewTextHandler(&out, nil)))
		return out.String()
	}
	mapper := exec.Command(os.Args[0])
	mapper.Env = append(os.Environ(), mapperEnv+"="+MemoryName(self)+"-region")
	in, err := mapper.StdinPipe()
	require.NoError(t, err)
	out, err := mapper.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, mapper.Start())
	defer func() { _ = in.Close(); _ = mapper.Wait() }()
	line := make([]byte, 6)
	_, err = out.Read(line)
	require.NoError(t, err)

	require.Empty(t, scan(), "memory of the current boot is not stale")
	self.BootId++
	require.Contains(t, scan(), "pid="+strconv.Itoa(mapper.Process.Pid))
}
