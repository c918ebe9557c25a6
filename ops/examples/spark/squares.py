"""Adds squares with Spark."""

from pyspark.sql import SparkSession

with SparkSession.builder.appName("squares").getOrCreate() as spark:
    squares = spark.sparkContext.parallelize(range(100), 4).map(lambda number: number**2)
    print("the sum is", squares.repartition(2).sum())
