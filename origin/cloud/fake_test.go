package cloud

import (
	"testing"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// TestFakeDriver shows that the driver which tests in virtual time use behaves like those of real stores.
func TestFakeDriver(t *testing.T) {
	const url = "fake"
	bucket := &s3test.Memory{}
	fakeStores.Store(url, bucket.Store("bucket", nil))
	defer fakeStores.Delete(url)
	conform(t, subject{
		url:        url,
		attributes: layout.Attributes{ContentType: "text/plain", Metadata: map[string]string{"step": "1"}},
		defects:    map[string]string{"absent": "the driver does not report a prefix without objects"},
	})
}
