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

// tuneMalloc makes glibc release freed memtables and reuse freed cache blocks. By default, it retains
// blocks of up to 32 MiB in per-thread pools, and goroutines move between many threads.
func tuneMalloc() { C.tune_malloc() }
