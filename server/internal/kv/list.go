package kv

import (
	"bytes"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// maxSuffix, appended to a prefix, sorts after every key with that prefix.
var maxSuffix = bytes.Repeat([]byte{0xff}, layout.MaxKeySize)

// listPage reads one page of keys according to the list options. With a delimiter it advances one
// key at a time and seeks past each common prefix, so the cost does not depend on the number of
// keys under the prefix.
func (s *Service) listPage(store *engine.Group, req *kvdv1.ListRequest, o engine.ListOptions) (*kvdv1.ListResponse, error) {
	delimiter := req.GetDelimiter()
	steps := 1
	if len(delimiter) > 0 {
		steps, o.Limit = o.Limit, 1
	}
	resp := &kvdv1.ListResponse{More: true}
	for size := 0; resp.More && steps > 0 && size < o.MaxBytes; steps-- {
		items, more, err := store.List(req.GetNamespaceId(), o)
		if err != nil {
			return nil, err
		}
		for _, it := range items {
			resp.LastKey = it.Key
			size += len(it.Key) + len(it.Value.Data)
			switch i := bytes.Index(it.Key[len(o.Prefix):], delimiter); {
			case s.expired(it.Value.Expiry):
			case len(delimiter) == 0 || i < 0:
				resp.Items = append(resp.Items, listItem(it))
			default:
				prefix := it.Key[:len(o.Prefix)+i+len(delimiter)]
				resp.Items = append(resp.Items, &kvdv1.ListResponse_Item{Key: prefix, IsPrefix: true})
				resp.LastKey = slices.Concat(prefix, maxSuffix)
			}
		}
		resp.More, o.StartAfter = more, resp.LastKey
	}
	return resp, nil
}
