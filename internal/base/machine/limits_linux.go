package machine

import (
	"math"
	"os"
	"strconv"
	"strings"
	"syscall"
)

// openFilesLimit returns the hard limit. The Go runtime raises the soft limit to within one of it.
func openFilesLimit() int {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return 0
	}
	return int(min(limit.Max, math.MaxInt32))
}

func mappingsLimit() int {
	text, _ := os.ReadFile("/proc/sys/vm/max_map_count")
	limit, _ := strconv.Atoi(strings.TrimSpace(string(text))) // zero after either error
	return limit
}
