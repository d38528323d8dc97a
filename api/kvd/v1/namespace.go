package kvdv1

// HasQueue reports whether a namespace has an upload queue: an operator has made it writable, or a client has
// opened it for writing. Once true, it stays so.
func (x *NamespaceInfo) HasQueue() bool { return x.GetWritable() || x.GetOwnership() != nil }
