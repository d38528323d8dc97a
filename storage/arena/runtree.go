package arena

// A runTree finds the first region that may have a free run of a given length, in time
// logarithmic in the number of regions. A full arena searches on every admission, and a large one
// has thousands of regions.
//
// It is a binary tree in an array. The children of node i are 2i and 2i+1, the second half of the
// array holds one leaf per region, and every other node is the maximum of its children.
type runTree struct {
	nodes []int
}

func (x *runTree) leaves() int { return len(x.nodes) / 2 }

func (x *runTree) get(i int) int { return x.nodes[x.leaves()+i] }

// set records an upper bound on the longest free run of region i, in pages.
func (x *runTree) set(i, pages int) {
	for i >= x.leaves() {
		x.grow()
	}
	node := x.leaves() + i
	x.nodes[node] = pages
	for node /= 2; node > 0; node /= 2 {
		x.nodes[node] = max(x.nodes[2*node], x.nodes[2*node+1])
	}
}

// grow doubles the number of leaves.
func (x *runTree) grow() {
	old := x.nodes[x.leaves():]
	x.nodes = make([]int, max(2, 2*len(x.nodes)))
	copy(x.nodes[x.leaves():], old)
	for node := x.leaves() - 1; node > 0; node-- {
		x.nodes[node] = max(x.nodes[2*node], x.nodes[2*node+1])
	}
}

// first returns the lowest region whose bound is at least the given positive number of pages.
func (x *runTree) first(pages int) (i int, ok bool) {
	if len(x.nodes) == 0 || x.nodes[1] < pages {
		return 0, false
	}
	node := 1
	for node < x.leaves() {
		node *= 2
		if x.nodes[node] < pages {
			node++
		}
	}
	return node - x.leaves(), true
}
