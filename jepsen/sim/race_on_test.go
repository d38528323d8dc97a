//go:build race

package sim

// defaultSeeds is the default value of -seeds. The race detector makes runs ten times slower and
// finds little, because only one goroutine runs at a time.
const defaultSeeds = 20
