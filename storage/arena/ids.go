package arena

// regionIDs allocates the IDs of a namespace's regions. An index slot has room for only 16 bits of
// one, which a large node uses up after a few changes of dataset, so IDs are reused.
//
// Two kinds of client state refer to an ID, and neither can make a client accept other bytes:
//
//   - Cached addresses. A region is released only once all its pages are free, and so could already
//     hold other data of the namespace. An address in its replacement is no different: layout_gen has
//     changed and the reuse delay has passed. IDs never move between namespaces.
//   - A connection's mapping, length or remote key for the region. Config.OnRegionAdded ends the
//     connections that may have those.
//
// The ID that has been free for longest goes first, so that connections end only once for each pass
// through all free IDs.
type regionIDs struct {
	limit  uint32   // the largest ID
	issued uint32   // IDs from 1 to issued have been used
	free   []uint32 // oldest first
}

// take returns an ID, or false if all are in use.
func (r *regionIDs) take() (id uint32, ok bool) {
	if r.issued < r.limit {
		r.issued++
		return r.issued, true
	}
	if len(r.free) == 0 {
		return 0, false
	}
	id = r.free[0]
	r.free = r.free[1:]
	return id, true
}

// put frees the ID of a region for which Config.OnRegionRemoved has returned.
func (r *regionIDs) put(id uint32) { r.free = append(r.free, id) }
