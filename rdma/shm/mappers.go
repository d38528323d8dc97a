package shm

import (
	"bytes"
	"slices"
	"strconv"
	"strings"
)

// Mapper is a process that has mapped a server's memory.
type Mapper struct {
	PID     int
	Command string
	Bytes   uint64   // total size of the mappings; memory that is mapped twice counts twice
	Names   []string // distinct names, as passed to rdma.AllocMemory
}

// mapperIn sums the matching lines of a /proc/PID/maps file, such as
//
//	7f00c0000000-7f00c0200000 r--s 00000000 00:01 1042   /memfd:kvd-1-boot-region (deleted)
func mapperIn(maps []byte, prefix, current string) (h Mapper) {
	mark := []byte("/memfd:" + prefix)
	for {
		at := bytes.Index(maps, mark)
		if at < 0 {
			return h
		}
		start := bytes.LastIndexByte(maps[:at], '\n') + 1
		end := len(maps)
		if n := bytes.IndexByte(maps[at:], '\n'); n >= 0 {
			end = at + n
		}
		name := strings.TrimSuffix(string(maps[at+len("/memfd:"):end]), " (deleted)")
		if current == "" || !strings.HasPrefix(name, current) {
			h.Bytes += rangeSize(maps[start:at])
			if !slices.Contains(h.Names, name) {
				h.Names = append(h.Names, name)
			}
		}
		maps = maps[end:]
	}
}

// rangeSize returns the size of the hexadecimal FROM-TO range at the start of a /proc/PID/maps
// line, or 0 if it is malformed.
func rangeSize(line []byte) uint64 {
	span, _, _ := strings.Cut(string(line), " ")
	from, to, _ := strings.Cut(span, "-")
	a, err1 := strconv.ParseUint(from, 16, 64)
	b, err2 := strconv.ParseUint(to, 16, 64)
	if err1 != nil || err2 != nil || b < a {
		return 0
	}
	return b - a
}
