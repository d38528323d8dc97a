package kvd

import "github.com/kvd-io/kvd/storage/layout"

// MetadataMD5 is the name in Info.Metadata under which an uploaded value may have the hash of its contents.
const MetadataMD5 = layout.MD5Name
