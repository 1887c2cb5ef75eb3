"""The application that the tests deploy. It reports to a witness, so their counts do not depend on tq."""
