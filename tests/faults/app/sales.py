"""Judge the effects that `once.step` and `ctx.idempotency_key` protect. A restore excuses no duplicate."""

from collections import Counter
from collections.abc import Iterator

from examples.document_pipeline.tasks import RECIPIENTS, payment_key
from tests.faults.app.judge import History


def check_sales(history: History) -> Iterator[str]:
    """A reviewed run has passed its sale. Any other may have ended before it, or before its repeat."""
    sales = Counter(sale.payment_key for sale in history.sales)
    mails = Counter((each.subject, each.recipient) for each in history.ledger if each.outcome == "mailed")
    charged = {each.key for each in history.ledger if each.outcome == "charged"}
    reviewed = {payment_key(each.id, each.restarts) for each in history.documents.values() if each.reviewer}
    for payment in sorted({*sales, *reviewed, *(subject for subject, _ in mails)}):
        if sales[payment] != 1:
            yield f"the payment {payment} has {sales[payment]} sales"
        if payment not in charged:
            yield f"the payment {payment} has a sale without a charge"
        for recipient in RECIPIENTS:
            count = mails[payment, recipient]
            if count > 1 or (count == 0 and payment in reviewed):
                yield f"the payment {payment} has {count} mails to the {recipient}"
