from tq.broker.metrics.label_budget import LABELS_MIN, LabelBudget
from tq.broker.metrics.samples import LABELS_MAX, OTHER

NAMES = [f"name{number}" for number in range(LABELS_MAX)]


def own_count(budget, namespace):
    return sum(budget.of(namespace, name) != OTHER for name in NAMES)


def test_namespace_with_generated_names_cannot_starve_the_others():
    budget = LabelBudget()
    budget.admit("noisy", NAMES)
    budget.admit("small", NAMES[:10])
    budget.admit("large", NAMES)
    assert [own_count(budget, each) for each in ("noisy", "small", "large")] == [45, 10, 45]


def test_default_keeps_the_labels_that_it_would_have_alone():
    budget = LabelBudget()
    for namespace in ("early", "default", "late"):
        budget.admit(namespace, NAMES)
    counts = [own_count(budget, each) for each in ("early", "default", "late")]
    assert counts == [LABELS_MIN, LABELS_MAX, LABELS_MIN]


def test_freed_labels_go_to_new_names_so_that_other_never_falls():
    budget = LabelBudget()
    for namespace in ("gone", "shop"):
        budget.admit(namespace, NAMES)
    budget.forget("gone")
    budget.admit("shop", [*NAMES, "new"])
    assert (own_count(budget, "shop"), budget.of("shop", "new")) == (LABELS_MAX // 2, "new")
