//go:build cgo

package memory

/*
#include <stdlib.h>
#ifdef __GLIBC__
#include <malloc.h>
#endif

static void tune_malloc(void) {
#ifdef __GLIBC__
	mallopt(M_MMAP_THRESHOLD, 256 << 10);
	mallopt(M_ARENA_MAX, 2);
#endif
}
*/
import "C"

// engineOnHeap reports whether Pebble allocates from the Go heap instead of with malloc.
const engineOnHeap = false

// tuneMalloc makes glibc's malloc return Pebble's freed memtables to the OS and reuse its freed
// cache blocks. By default, malloc keeps freed blocks of up to 32 MiB in per-thread pools, which
// wastes memory because goroutines run on many threads.
func tuneMalloc() { C.tune_malloc() }
