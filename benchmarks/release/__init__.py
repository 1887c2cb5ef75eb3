"""Compares this tree's speed with that of a release."""

RELEASES = {
    "0.3.0": "13bb5fc64cb2f215f6973efabd75079e79cec040",
    "0.4.0": "b5b5c49210c5ad4c7aa8226d4f58872f56e32aba",
    "0.5.0": "e04d1659a83e814609edeed04acf3df5fbd47969",
    "0.6.0": "1ec86315b746bd73188c10799edc9b3fcad2009c",
    "0.7.0": "4ce1370531163ae283964fdcd5b6c4d364542851",
    "0.8.0": "99b24db99aba104bcb7bd1cb3b21ae139d71077c",
    "0.9.0": "4a64aeb8792f791b2f4e5e98b23bae3838e1bafb",
    "0.10.0": "fac0ae395a4741190fc42cf68fce239461165e64",
}
LAST_RELEASE = list(RELEASES)[-1]
