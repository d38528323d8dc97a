package activity

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestRecorder(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		registry := prometheus.NewRegistry()
		metrics, labels := promauto.With(registry), prometheus.Labels{"namespace": "train"}
		reads := metrics.NewCounter(prometheus.CounterOpts{Name: "reads", ConstLabels: labels})
		size := metrics.NewGauge(prometheus.GaugeOpts{Name: "size", ConstLabels: labels})
		metrics.NewGauge(prometheus.GaugeOpts{Name: "unrelated"}).Set(1)
		var r Recorder
		go r.Run(t.Context(), registry)
		after := func(samples int) map[string][]float32 {
			<-time.After(time.Duration(samples) * Interval)
			synctest.Wait()
			values := map[string][]float32{}
			for _, s := range r.Series() {
				values[s.GetName()] = s.GetValues()
			}
			return values
		}

		require.Empty(t, after(1))
		reads.Add(10 * Interval.Seconds())
		size.Set(7)
		require.Equal(t, map[string][]float32{"reads": {0, 10}, "size": {7}}, after(2))
		reads.Add(3 * Interval.Seconds())
		registry.Unregister(size)
		require.Equal(t, map[string][]float32{"reads": {3, 0, 10}}, after(1))
		require.Len(t, after(maxSamples - 1)["reads"], maxSamples)
		require.Empty(t, after(1))
	})
}
