"""The model of rule 8: generated programs publish rising numbers, through faults, retries and deploys."""
