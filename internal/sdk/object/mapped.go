package object

import "github.com/kvd-io/kvd/internal/sdk/blob"

// A Mapped is a range of a memfd, and its mapping in this process.
type Mapped = blob.Mapped

// WriteMapped is like Write for the bytes of a memfd. A node on this host may take them from there, so they
// must not change during the call. Nothing reads them afterwards.
func (w *Writer) WriteMapped(m Mapped) (n int, err error) {
	d, ok := w.draft.(*clusterDraft)
	if !ok || len(m.Data) <= d.ns.inlineLimit() {
		return w.Write(m.Data)
	}
	return w.write(len(m.Data), func() (int, error) {
		if err := d.prepare(int64(len(m.Data))); err != nil {
			return 0, err
		}
		return d.blob.WriteMapped(m)
	})
}
