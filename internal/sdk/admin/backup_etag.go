package admin

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/storage/layout"
)

// withManifest returns a copy of an exported item that refers to its restored chunks. The copy keeps
// the item's ETag, even if that was derived from the manifest that it replaces.
func withManifest(it *kvdv1.BackupItem, restored layout.Manifest) (*kvdv1.BackupItem, error) {
	exported, err := layout.DecodeManifest(it.GetValue())
	if err != nil {
		return nil, fmt.Errorf("%w: %w", kvd.ErrIncompatible, err)
	}
	attributes, err := layout.DecodeAttributes(it.GetAttributes())
	if err != nil {
		return nil, fmt.Errorf("%w: %w", kvd.ErrIncompatible, err)
	}
	if attributes.ETag == "" && exported.ETag() != restored.ETag() {
		attributes.ETag = exported.ETag()
	}
	it = proto.CloneOf(it)
	it.Value = restored.Encode()
	it.Attributes = attributes.Encode()
	return it, nil
}
