package origin

import "strings"

// IsMarker reports whether a key is that of a directory marker: an object that only says that the
// directory exists. In a file system, an empty directory is its own marker.
func IsMarker(key string) bool { return strings.HasSuffix(key, "/") }

// ImplicitMarkerVersion is the version of an implicit marker: an empty directory of a file system whose
// marker was never written. It exists only until a key under it is written, and does not return when
// that key is deleted.
const ImplicitMarkerVersion = "empty directory"

// SameObject reports whether two versions of a key, which are empty if it has no object, make no
// difference to a reader. A marker has no contents, so only its existence does.
func SameObject(key, a, b string) bool {
	return a == b || (IsMarker(key) && a != "" && b != "")
}

func checkKeyOrMarker(key string) error { return CheckKey(strings.TrimSuffix(key, "/")) }

// withoutMarkerData hides the placeholder text that some tools store in markers.
func (obj Object) withoutMarkerData() Object {
	if IsMarker(obj.Key) {
		obj.Size = 0
	}
	return obj
}
