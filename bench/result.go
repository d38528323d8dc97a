package main

import "slices"

// A result is a measured value. It is charted as a throughput ratio if Unit is "of BASELINE" and it
// is not a Cost. A name that starts with "floor: " marks a reference measurement made without kvd.
type result struct {
	Name  string  `json:"name"`
	Value float64 `json:"value"`
	Unit  string  `json:"unit"`
	// Cost says that lower values are better.
	Cost bool `json:"cost,omitempty"`
	// Range holds the lowest and highest value of the rounds, if known.
	Range []float64 `json:"range,omitempty"`
}

func measured(name string, value float64, unit string) result {
	return result{Name: name, Value: value, Unit: unit}
}

func cost(name string, value float64, unit string) result {
	return result{Name: name, Value: value, Unit: unit, Cost: true}
}

// medianRatio returns the median and range of the rounds' ratios to a baseline.
func medianRatio(name string, ratios []float64, baseline string) result {
	r := measured(name, median(ratios), "of "+baseline)
	r.Range = []float64{slices.Min(ratios), slices.Max(ratios)}
	return r
}

// medianCost returns the median and range of the rounds' costs.
func medianCost(name string, costs []float64, unit string) result {
	r := cost(name, median(costs), unit)
	r.Range = []float64{slices.Min(costs), slices.Max(costs)}
	return r
}

// divide returns the ratio of each round, in which slow changes of the machine's speed cancel out.
func divide(rates, baseline []float64) []float64 {
	ratios := make([]float64, len(rates))
	for i := range ratios {
		ratios[i] = rates[i] / baseline[i]
	}
	return ratios
}

// rates holds the throughput of each round in MiB/s, by system.
type rates map[string][]float64

func (s rates) report(r *benchRun, workload, system string) {
	r.report.row(workload, system, median(s[system]), slices.Min(s[system]), slices.Max(s[system]))
}

func (s rates) ratio(workload, system, baseline string) result {
	return medianRatio(workload+": "+system, divide(s[system], s[baseline]), baseline)
}

// median returns the median of xs, or 0 if xs is empty. It does not modify xs.
func median(xs []float64) float64 {
	if len(xs) == 0 {
		return 0
	}
	s := slices.Sorted(slices.Values(xs))
	mid := len(s) / 2
	if len(s)%2 == 1 {
		return s[mid]
	}
	return (s[mid-1] + s[mid]) / 2
}

// percentile returns the pth percentile of xs, which need not be sorted, or 0 if xs is empty.
func percentile(xs []float64, p float64) float64 {
	if len(xs) == 0 {
		return 0
	}
	s := slices.Clone(xs)
	slices.Sort(s)
	// Use the nearest-rank method.
	i := int(float64(len(s))*p/100+0.999999) - 1
	return s[min(max(i, 0), len(s)-1)]
}
